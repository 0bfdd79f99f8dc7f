write-kubeconfig-mode: "0644"
node-name: 'yes'
etcd-snapshot-name: " padded "
cluster-domain: |
  example.org
