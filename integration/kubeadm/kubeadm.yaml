# The configuration of `kubeadm init`. lib/up.sh replaces the words between @ signs.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
certificateKey: "@key@"
timeouts: {controlPlaneComponentHealthCheck: 10m, kubernetesAPICall: 3m}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: "@kubernetes@"
controlPlaneEndpoint: "@address@"
# With this gate, a kubelet uses the API server on its own host, so a node without its etcd member would not stay Ready.
featureGates: {ControlPlaneKubeletLocalMode: false}
networking: {podSubnet: 10.244.0.0/16}
# host/prepare.sh gives each host a fixed range of pod addresses.
controllerManager: {extraArgs: [{name: allocate-node-cidrs, value: "false"}]}
etcd:
  local:
    imageTag: "@etcd@"
    # The members share the machine's CPU cores.
    extraArgs: [{name: heartbeat-interval, value: "250"}, {name: election-timeout, value: "2500"}]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
# The hosts share the machine's disk, and cannot pull an image again.
evictionHard: {imagefs.available: 1%, nodefs.available: 1%}
imageGCHighThresholdPercent: 100
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
# The hosts must not change the conntrack limits of the machine's kernel.
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
