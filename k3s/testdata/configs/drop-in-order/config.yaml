tls-san: [main]
