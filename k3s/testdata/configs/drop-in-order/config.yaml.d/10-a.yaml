tls-san+: [ten]
