---
node-name: first
---
node-name: second
debug: true
