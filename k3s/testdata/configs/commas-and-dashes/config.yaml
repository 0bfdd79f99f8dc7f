kubelet-arg: ["eviction-hard=memory.available<1Gi,nodefs.available<5%", --v=2]
node-label: a=b,c=d
