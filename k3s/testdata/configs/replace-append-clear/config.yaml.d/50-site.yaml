node-name: second
node-taint+: [c=d:NoSchedule]
node-label: []
tls-san+: b.example.org
disable: [metrics-server]
