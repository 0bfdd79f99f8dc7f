tls-san+: [lower]
