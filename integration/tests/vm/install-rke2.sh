# Makes a cloud image the only node of the RKE2 release $version, from the release's tarball.
release=https://github.com/rancher/rke2/releases/download/${version:?}
cd "$(mktemp -d)" || exit
curl -fsSL --retry 3 --remote-name-all "$release/rke2.linux-amd64.tar.gz" "$release/sha256sum-amd64.txt"
sha256sum --check --ignore-missing sha256sum-amd64.txt
tar -xzf rke2.linux-amd64.tar.gz -C /usr/local

# The VM has too little memory for the optional components.
mkdir -p /etc/rancher/rke2
cat > /etc/rancher/rke2/config.yaml << 'END'
ingress-controller: none
disable: [rke2-metrics-server, rke2-snapshot-controller, rke2-snapshot-controller-crd]
END
systemctl daemon-reload
systemctl enable rke2-server
timeout 30m systemctl start rke2-server
install -D -m 600 /etc/rancher/rke2/rke2.yaml /root/.kube/config

# The node is also the workstation, so smartup logs in to its own host.
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cat /root/.ssh/id_ed25519.pub >> /root/.ssh/authorized_keys
