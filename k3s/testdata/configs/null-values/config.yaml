node-name: ~
cluster-domain: null
tls-san:
