disable: [traefik, servicelb]
tls-san: a.example.org
node-label: [a=b]
node-name: first
