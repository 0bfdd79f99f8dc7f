node-name: cp1
