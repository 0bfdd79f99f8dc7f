tls-san+: [nine]
