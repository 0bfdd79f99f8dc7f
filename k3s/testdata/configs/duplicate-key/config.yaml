node-name: first
debug: true
node-name: second
