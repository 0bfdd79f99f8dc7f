# A highly available k3s cluster behind one address: smartup apply -f cluster.yaml
# Only vip and hosts are needed. What is commented out shows another choice, or the default.

# Virtual IP (VIP) of the API, with an optional prefix length. Use an unused address in the subnet of all servers and agent nodes.
vip: 10.0.0.10

# Port of the API.
# port: 9443

# File with the cluster's secret, relative to this file. Without one, the first server makes it.
# tokenFile: token

# vrrp:
#   authPassFile: pass      # a password of at most 8 characters: VRRP version 2
#   unicast: true           # for networks without multicast; needs the address of each server

# Secrets are encrypted in etcd: by default in a new cluster; with true also in one that runs without.
# secretsEncryption: true

# Whoever has a snapshot of etcd and its token has the cluster: encrypt the tokens for your keys of age's (age-keygen).
# snapshots:
#   recipients: [age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y]
#   every: 12h              # snapshots that leave the cluster, each tried before
#   keep: 28                # in each of these places
#   stores:
#     - {url: "ssh://backup@nas/srv/snapshots", keyFile: backup_key, hostKey: "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU"}
#     - {url: "s3://s3.example.com/backups/office", keyFile: s3.key}   # ACCESS_KEY_ID:SECRET_ACCESS_KEY

# ---- for all hosts; a host may say otherwise ----

# interface: eth0           # of the VIP and the pods [the one whose subnet holds the VIP]
# runtime: docker           # what runs the containers [containerd]
# firewall: false           # leave the firewall alone [true]
# timeout: 10m              # how long a host may take to be ready

# Where k3s comes from. Without it, the k3s on the host is used.
# k3s: {path: ./k3s}                                # a file here
# k3s: {version: v1.31.2+k3s1}                      # a release that each host downloads
# k3s: {version: v1.31.2+k3s1, mirror: "https://mirror.example.org/k3s"}

# For hosts that reach no registry: archives of images that k3s imports, and k3s's registries.yaml.
# images: [./k3s-airgap-images-amd64.tar.zst]
# registries: registries.yaml

# Flags for k3s, and checks that may fail. A host's own are added to these.
# k3sArgs: [--disable=traefik]
# labels: {site: berlin}
# taints: ["dedicated=db:NoSchedule"]
# ignore: [clock]

# How hosts are reached. What is not here is taken from ~/.ssh/config.
# ssh:
#   user: ${USER}           # variables of the environment may stand in any value
#   port: 22
#   identityFiles: [~/.ssh/id_ed25519]
#   jump: admin@bastion.example.org

hosts:
  # A host is what ssh is told: a name, an address, or an alias of ~/.ssh/config.
  # A server runs the control plane and etcd (use an odd number of them), an agent pods only, and a witness etcd only:
  # with one, two servers are enough.
  - {host: node1, role: server}
  - {host: node2, role: server}
  - {host: node3, role: server}
  - host: node4
    role: agent
    # nodeIp: 10.0.0.14     # its own address [the interface's in the VIP's subnet]
    # hostKey: SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU
    # interface: eth1
    # k3sArgs: [--kubelet-arg=max-pods=200]
    # labels: {disk: ssd}
    # ssh: {user: admin, port: 2222, jump: none}
