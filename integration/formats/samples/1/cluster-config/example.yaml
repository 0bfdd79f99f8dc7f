# Cluster config for smartup. Run `smartup plan` to preview the changes and `smartup apply` to apply them.
# Commented-out keys are optional. Paths are relative to this file.
# Any value can refer to an environment variable as ${NAME}.
apiVersion: smartup/v1alpha1

# Name of the context, cluster and user that `smartup kubeconfig` writes.
name: cluster-10-0-0-10

# Virtual IP (VIP) of the Kubernetes API, with an optional prefix length.
# Use an unused address in the subnet of the servers. Set exactly one of `vip` and `endpoint`.
vip: 10.0.0.10

# Load balancer or DNS name in front of the servers, with an optional port. The servers can then be in different subnets.
# endpoint: lb.example.org:6443

# The k3s release that each host downloads. To upgrade, change the version and run `smartup apply`.
# To upload a local binary instead, replace `version` with `path: ./k3s`.
k3s:
  version: v1.36.3+k3s1
  # mirror: https://mirror.example.org/k3s
  # Keys of the k3s config file, for all hosts. Agent nodes receive only the keys that `k3s agent` accepts.
  # config: {disable: [traefik], kubelet-arg: [max-pods=200]}

# Kubernetes manifests that smartup applies. A manifest can contain HelmChart resources.
# manifests: [manifests/cert-manager.yaml]

# Automatic OS updates. The operator drains, patches and reboots one node at a time.
# This key accepts every field of the UpdateManager spec.
# To allow updates at any time, replace `maintenanceWindows` with `anyTime: true`.
# updates:
#   maintenanceWindows:
#     - {schedule: "0 2 * * 6", duration: 4h, timeZone: Europe/Berlin}
#   notify: {urlFile: webhook-url.txt}   # The file contains the URL of a webhook, for example from Slack.

# DNS name of the VIP, for the API certificate and for `smartup kubeconfig`. Requires `vip`.
# dnsName: k8s.example.org

# Port on which the servers serve the Kubernetes API.
# port: 9443

# File that contains the k3s server token. By default, the first server generates the token.
# tokenFile: token

# VRRP elects the server that holds the VIP. Requires `vip`.
# vrrp:
#   authPassFile: pass      # File with a password of up to 8 characters. Selects VRRP version 2.
#   routerId: 51            # From 1 to 255, and unique on the network. By default, derived from the VIP.
#   unicast: true           # For networks without multicast. Requires the IP address of every server.

# Encrypts Secrets at rest. Enabled by default in new clusters. smartup cannot change the encryption of an existing cluster.
# secretsEncryption: true

# Keeps applications available when a node fails. Both settings are the default, except in an adopted cluster.
# availability:
#   scaleDns: true          # Runs several CoreDNS replicas on different nodes.
#   withdrawDeadNodes: true # Removes the pods of an unreachable node from their Services within seconds.

# Scheduled etcd backups. Each snapshot is restore-tested, encrypted and uploaded to every backup target.
# snapshots:
#   recipients: [age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y]   # Public keys from age-keygen.
#   every: 12h
#   keep: 28                # Number of snapshots to retain in each target.
#   targets:
#     - {url: "ssh://backup@nas/srv/snapshots", keyFile: backup_key, hostKey: "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU"}
#     - {url: "s3://s3.example.com/backups/office", keyFile: s3.key}   # The file contains ACCESS_KEY_ID:SECRET_ACCESS_KEY.

# The following keys apply to all hosts. Each host can override them.

# interface: eth0           # Interface for the VIP and the pod network. Defaults to the interface that leads to the API address.
# runtime: docker           # Container runtime. Defaults to containerd.
# timeout: 10m              # Time to wait for a host to become ready.

# The mode `auto` adds rules to firewalld or ufw if one of them is active, and installs no firewall.
# The mode `firewalld` installs firewalld. The mode `none` leaves the host firewall unchanged.
# firewall:
#   mode: auto
#   allow:                  # Additional ports. `from` is `nodes` (the default, which includes pods) or `anywhere`.
#     - {port: 9100/tcp}
#     - {port: 30000-30010/udp, from: anywhere}

# For air-gapped hosts, smartup can upload image archives and the k3s registry config.
# images: [./k3s-airgap-images-amd64.tar.zst]
# registries: registries.yaml

# Environment variables for k3s, and files that smartup copies to the hosts.
# env: {HTTPS_PROXY: "http://proxy.example.org:3128"}
# files: [{source: resolv.conf, path: /etc/rancher/k3s/resolv.conf, owner: "root:root", mode: "0644"}]

# The keys k3s.config, env and files can also apply to one role. The role server includes witnesses.
# roles:
#   server:
#     k3s: {config: {write-kubeconfig-mode: "0640"}}
#     env: {AWS_SECRET_ACCESS_KEY: {file: secrets/AWS_SECRET_ACCESS_KEY}}

# k3s settings as flags, node labels, node taints, and preflight checks to ignore. Entries of a host are added to these entries.
# k3sArgs: [--disable=traefik]
# labels: {site: berlin}
# taints: ["dedicated=db:NoSchedule"]
# ignore: [clock]

# SSH settings. Unset values come from ~/.ssh/config.
# ssh:
#   user: ${USER}           # Any user other than root needs sudo.
#   sudoPasswordFile: sudo.txt   # Defaults to $SMARTUP_SUDO_PASSWORD, or to a prompt if sudo requires a password.
#   port: 22
#   identityFiles: [~/.ssh/id_ed25519]
#   jump: admin@bastion.example.org

# Each host is a hostname, an IP address, or an alias from ~/.ssh/config.
# A server runs the control plane and etcd. An agent runs only workloads. A witness runs only etcd.
# High availability requires three servers, or two servers and a witness.
hosts:
  - {host: node1, role: server}
  - {host: node2, role: server}
  - {host: node3, role: server}
  - host: node4
    role: agent
    # nodeIp: 10.0.0.14     # IP address of the node. Defaults to the address of the interface.
    # hostKey: SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU
    # interface: eth1
    # k3s: {config: {node-name: worker1, kubelet-arg+: [v=2]}}     # A key that ends in + appends to the inherited list.
    # labels: {disk: ssd}
    # ssh: {user: admin, port: 2222, jump: none}
