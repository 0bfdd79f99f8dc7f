# Performs exactly the steps in Virtuozzo's manual (section 7.4.1, step 2), using only ansible-core. The
# playbook also installs the k3s unit, because the lab has no package that provides the unit.
- name: keepalived
  hosts: servers
  tasks:
    - name: configuration
      ansible.builtin.template: {src: keepalived.conf.j2, dest: /etc/keepalived/keepalived.conf, mode: "0644"}
      notify: keepalived restarted
    - name: health check
      ansible.builtin.template: {src: check_apiserver.sh.j2, dest: /etc/keepalived/check_apiserver.sh, mode: "0755"}
      notify: keepalived restarted
    - name: service
      ansible.builtin.systemd_service: {name: keepalived, enabled: true}
  handlers:
    - name: keepalived restarted
      ansible.builtin.systemd_service: {name: keepalived, state: restarted}

- name: firewall
  hosts: all
  tasks:
    - name: VRRP
      ansible.builtin.command:
        argv: [firewall-cmd, --permanent, '--add-rich-rule=rule protocol value="vrrp" accept']
      register: vrrp
      changed_when: "'ALREADY_ENABLED' not in vrrp.stderr"
      when: role == "server"
      notify: firewall reloaded
    - name: ports
      ansible.builtin.command:
        argv: "{{ ['firewall-cmd', '--permanent'] + (['--add-port='] | product(ports) | map('join')) }}"
      register: opened
      # firewall-cmd prints a warning for each port that is already open.
      changed_when: opened.stderr_lines | select('search', 'ALREADY_ENABLED') | length < ports | length
      notify: firewall reloaded
  handlers:
    - name: firewall reloaded
      ansible.builtin.command: firewall-cmd --reload

- name: k3s's files
  hosts: all
  tasks:
    - name: unit
      ansible.builtin.template: {src: k3s.service.j2, dest: "/etc/systemd/system/k3s-{{ role }}.service", mode: "0644"}
      notify: [systemd reloaded, k3s restarted]
    - name: directory
      ansible.builtin.file: {path: /etc/k3s, state: directory, mode: "0755"}
    - name: environment
      ansible.builtin.template: {src: k3s.env.j2, dest: "/etc/k3s/k3s-{{ role }}.env", mode: "0600"}
      notify: k3s restarted
  handlers:
    - name: systemd reloaded
      ansible.builtin.systemd_service: {daemon_reload: true}
    - name: k3s restarted  # try-restart restarts k3s only if k3s is running.
      ansible.builtin.command: systemctl try-restart k3s-{{ role }}

- name: servers, one after the other
  hosts: servers
  serial: 1
  tasks:
    - name: k3s
      ansible.builtin.systemd_service: {name: k3s-server, enabled: true, state: started}
    - name: API
      ansible.builtin.command: k3s kubectl get --raw /readyz
      register: readyz
      until: readyz.rc == 0
      retries: 240
      delay: 1
      changed_when: false

- name: agents
  hosts: agents
  tasks:
    - name: k3s
      ansible.builtin.systemd_service: {name: k3s-agent, enabled: true, state: started}
