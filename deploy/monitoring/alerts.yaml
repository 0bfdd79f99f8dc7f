# Prometheus alerting rules for smartup. The UpdateManager setting alerts.blocking ignores these alerts, because their names start with Smartup.
groups:
  - name: smartup
    rules:
      - alert: SmartupNoLeader
        expr: absent(smartup_controller_is_leader == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The maintenance operator has no leader, or Prometheus cannot scrape it
          description: "Without a leader, no nodes are updated and the other smartup alerts cannot fire. Run `kubectl -n vz-maintenance-operator get pods`."
      - alert: SmartupNodeBroken
        expr: max(smartup_updating_nodes{phase="Broken"}) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A node is unhealthy after an update
          description: "The node delays the updates of other nodes for 24 hours. A second Broken node stops all updates. Run `smartup updates status` for details."
      - alert: SmartupSuspectVersions
        expr: max by (node, versions, reason, check) (smartup_suspect_versions{needs_person="true"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.versions }} became suspect after a failure on {{ $labels.node }}: {{ $labels.reason }} {{ $labels.check }}"
          description: "Run `smartup updates status` for details. Then run `smartup updates ban VERSION` or `smartup updates unban VERSION`."
      # The leader changes when its server is updated. The 15-minute range keeps the `for` timer running across that gap.
      - alert: SmartupUpdatesFailing
        expr: max(max_over_time(smartup_failed_nodes[15m])) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: A node update has been failing or deferred for 6 hours
          description: "The operator retries the update with increasing backoff. Run `smartup updates history` for details."
      - alert: SmartupNodesUnknown
        expr: max(max_over_time(smartup_nodes_unchecked[15m])) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: Some nodes have no recent and complete check for updates
          description: "Run `smartup updates status` to find the affected nodes."
      - alert: SmartupSecurityFixesMissing
        expr: time() - max(smartup_oldest_missing_fix_timestamp_seconds > 0) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A security fix has been missing on a node for more than 8 days
          description: "Run `smartup updates report` to find the node and the reason for the delay."
      - alert: SmartupNotificationsFailing
        expr: max(smartup_notifications_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Notifications about updates do not reach the webhook
          description: "Run `smartup updates test-notification` to see the error. A successful test resolves this alert."
      - alert: SmartupRebootOverdue
        expr: max by (node) (max_over_time(smartup_reboot_required[15m])) == 1
        for: 8d
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} has required a reboot for 8 days"
          description: "Run `smartup updates status` to find the reason for the delay."
      - alert: SmartupCertificatesExpiring
        expr: max by (node) (smartup_certificate_expiration_timestamp_seconds) - time() < 30 * 86400
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "k3s certificates on node {{ $labels.node }} expire within 30 days"
          description: "The operator has not renewed the certificates. Run `smartup certificates renew -f cluster.yaml`. If a CA certificate is expiring, use `k3s certificate rotate-ca`."
      - alert: SmartupSnapshotsOverdue
        expr: max(smartup_snapshots_overdue) == 1
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: A scheduled etcd snapshot is missing from a backup target
          description: "Run `smartup doctor --local` on a server to find the backup target and the cause."
