tls-san+: [nested]
