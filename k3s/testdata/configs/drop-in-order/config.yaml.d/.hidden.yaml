tls-san+: [hidden]
