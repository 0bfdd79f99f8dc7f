tls-san+: [a.example.org]
node-label+:
