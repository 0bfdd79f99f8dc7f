node-ip: 10.0.0.1
tls-san: [a.example.org]
