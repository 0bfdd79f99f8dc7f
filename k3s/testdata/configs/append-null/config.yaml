tls-san:
node-label: [a=b]
