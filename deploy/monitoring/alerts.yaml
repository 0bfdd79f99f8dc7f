# Alert rules for Prometheus: docs/usage/monitoring.md. Names begin with Smartup, so blockingAlerts leaves them out.
groups:
  - name: smartup
    rules:
      - alert: SmartupNoLeader
        expr: absent(smartup_controller_leads == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No controller of smart updates leads, or Prometheus does not reach it
          description: "No node is updated, and smartup's other alerts are silent. See: kubectl -n vz-maintenance-operator get pods"
      - alert: SmartupNodeBroken
        expr: max(smartup_updating_nodes{phase="Broken"}) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A node is not well after its update
          description: "It takes no pods, and other nodes wait for it. See: smartup updates status"
      # The controller moves whenever its server is updated; what looks back 15 minutes keeps `for` running across that.
      - alert: SmartupUpdatesFailing
        expr: max(max_over_time(smartup_failed_nodes[15m])) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: The last update of a node did not come to a good end
          description: "It is tried again, with growing pauses. See: smartup updates history"
      - alert: SmartupNodesUnknown
        expr: max by (reason) (max_over_time(smartup_node_items{item="packages", status="Unknown"}[15m])) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "It is not known which updates some nodes need: {{ $labels.reason }}"
          description: "See: smartup updates status"
      - alert: SmartupSecurityFixesMissing
        expr: time() - max(smartup_oldest_missing_fix_timestamp_seconds > 0) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node has lacked a security fix for more than eight days
          description: "Which one, and why it waits: smartup updates status"
      - alert: SmartupRebootOverdue
        expr: max by (node) (max_over_time(smartup_reboot_required[15m])) == 1
        for: 8d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has needed a reboot for eight days"
          description: "Why it waits: smartup updates status"
      - alert: SmartupCertificatesEnding
        expr: max by (node) (smartup_certificates_end_timestamp_seconds) - time() < 30 * 86400
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Certificates of k3s on {{ $labels.node }} end within 30 days"
          description: "The operator has not renewed them. Run: smartup certificates renew -f cluster.yaml; if it is an authority that ends: k3s certificate rotate-ca"
      - alert: SmartupSnapshotsOverdue
        expr: max(smartup_snapshots_overdue) == 1
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: A store lacks new snapshots of etcd
          description: "Which one, and why: smartup doctor on a server"
