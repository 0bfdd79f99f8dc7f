node-label:
  zone: a
  rack: 7
