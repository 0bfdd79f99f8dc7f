t: example
d: /srv/k3s
