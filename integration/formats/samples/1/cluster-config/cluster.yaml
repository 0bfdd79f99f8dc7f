vip: 10.79.0.201
ssh: {user: root}
ignore: [clock]
k3sArgs: [--kubelet-arg=fail-cgroupv1=false]
manifests: [m/a.yaml]
availability: {scaleDns: false}
labels: {site: berlin}
snapshots: {recipients: [age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y], targets: [{url: "ssh://keeper@10.79.0.15/srv/f1", keyFile: backup_key, hostKey: "SHA256:Zc6M/+nIh4Weum+9XBR5GBXYh3bbp0MClz68aOoM/Yo"}]}
hosts:
  - {host: h1, role: server}
  - {host: h2, role: agent, taints: ["dedicated=db:PreferNoSchedule"]}
