node-name: file
