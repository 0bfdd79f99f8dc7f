<<: {debug: true}
node-name: &name cp1
tls-san: [*name]
kubelet-arg: &verbose [v=2]
kube-proxy-arg: *verbose
