# The inventory's hosts for each role; the first server starts the cluster.
smartup_servers: "{{ groups.k3s_servers }}"
smartup_agents: "{{ groups.k3s_agents | default([]) }}"
