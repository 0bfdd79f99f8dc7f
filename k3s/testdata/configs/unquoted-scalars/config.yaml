write-kubeconfig-mode: 0644
node-name: 0123456
etcd-snapshot-retention: 5.0
debug: y
selinux: yes
cluster-init: on
docker: No
