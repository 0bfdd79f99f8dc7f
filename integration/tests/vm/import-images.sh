# Runs in the chroot of the VM's disk. Imports the image archives as the k3s stand-in would, which takes minutes under emulation.
agent=/var/lib/rancher/k3s/agent
PATH=/usr/libexec/lab-kubernetes:$PATH
export CONTAINERD_NAMESPACE=k8s.io

printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n' > /run/containerd.toml
containerd --config /run/containerd.toml --root $agent/containerd --log-level error &
trap 'kill $!; wait' EXIT
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done

for archive in "$agent"/images/*.tar; do ctr images import --local "$archive"; done
stat -c '{"%n": [%s, {"secs_since_epoch": %Y, "nanos_since_epoch": 0}]}' "$agent"/images/*.tar | jq -s add > $agent/images/.cache.json
