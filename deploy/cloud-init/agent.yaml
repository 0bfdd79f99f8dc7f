#cloud-config
# Joins this machine as an agent node on first boot. Replace the placeholders for the join token (from `smartup token create --role agent`),
# the tarball URL and its checksum.
write_files:
  - {path: /run/agent.token, permissions: "0600", content: JOIN_TOKEN}
runcmd:
  - |
    set -e
    trap 'rm -f /run/agent.token /root/smartup.tar.gz' EXIT
    curl --fail --location --retry 5 --output /root/smartup.tar.gz TARBALL_URL
    echo 'TARBALL_SHA256  /root/smartup.tar.gz' | sha256sum --check
    tar -xf /root/smartup.tar.gz -C /usr/bin --strip-components 1 --wildcards --no-wildcards-match-slash '*/smartup'
    smartup join --role agent --join-token-file /run/agent.token
