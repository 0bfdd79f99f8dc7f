#cloud-config
# A machine that becomes an agent at its first boot. Fill in the three words in capitals, and your servers' version of k3s.
write_files:
  - {path: /run/agent.ticket, permissions: "0600", content: TICKET}
runcmd:
  - |
    set -e
    trap 'rm -f /run/agent.ticket /root/smartup.tar.gz' EXIT
    curl --fail --location --retry 5 --output /root/smartup.tar.gz TARBALL_URL
    echo 'TARBALL_SHA256  /root/smartup.tar.gz' | sha256sum --check
    tar -xf /root/smartup.tar.gz -C /usr/local/bin --strip-components 1 --wildcards --no-wildcards-match-slash '*/smartup'
    # firewalld conflicts with cloud-init on Debian 13, so smartup configures firewalld only if the image includes it.
    command -v firewall-cmd > /dev/null || firewall=--no-firewall
    smartup join --role agent --ticket /run/agent.ticket $firewall --k3s-version v1.36.3+k3s1
