# Unit tests for the alerting rules. Run them with `promtool test rules alerts-test.yaml`.
rule_files: [alerts.yaml]
evaluation_interval: 5m
tests:
  - name: healthy cluster
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_oldest_missing_fix_timestamp_seconds', values: '0x2400'}
      - {series: 'smartup_snapshots_overdue', values: '0x2400'}
      - {series: 'smartup_failed_nodes', values: '0 1 1 0x2400'}
      - {series: 'smartup_reboot_required{node="a"}', values: '1x2000 0x400'}
    promql_expr_test:
      - {eval_time: 7h, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 8d6h, expr: *firing, exp_samples: []}
  - name: no controller is the leader
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1 0 1 0x9'}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing, exp_samples: []}
      - {eval_time: 30m, expr: *firing, exp_samples: [{labels: '{alertname="SmartupNoLeader"}', value: 1}]}
  - name: a node stays unhealthy after an update
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_updating_nodes{phase="Broken"}', values: '1x9'}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="SmartupNodeBroken"}', value: 1}]}
  - name: a suspect version needs a person
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_suspect_versions{node="a", versions="bash=5", reason="InstallFailed", needs_person="true"}', values: '1x9'}
      - {series: 'smartup_suspect_versions{node="b", versions="vim=9", reason="InstallFailed", needs_person="false"}', values: '1x9'}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: [{labels: '{alertname="SmartupSuspectVersions"}', value: 1}]}
  - name: an update fails repeatedly
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_failed_nodes', values: '1x99'}
    promql_expr_test:
      - {eval_time: 5h, expr: *firing, exp_samples: []}
      - {eval_time: 7h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupUpdatesFailing"}', value: 1}]}
  - name: a node cannot check for updates
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_nodes_unchecked', values: '1x99'}
    promql_expr_test:
      - {eval_time: 5h, expr: *firing, exp_samples: []}
      - {eval_time: 7h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupNodesUnknown"}', value: 1}]}
  - name: a security fix misses a weekly maintenance window
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_oldest_missing_fix_timestamp_seconds', values: '1x2400'}
    promql_expr_test:
      - {eval_time: 7d, expr: *firing, exp_samples: []}
      - {eval_time: 8d2h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupSecurityFixesMissing"}', value: 1}]}
  - name: a reboot stays pending across a leader change
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_reboot_required{node="a", pod="1"}', values: '1x999 stale'}
      - {series: 'smartup_reboot_required{node="a", pod="2"}', values: '_x1001 1x1400'}
    promql_expr_test:
      - {eval_time: 7d, expr: *firing, exp_samples: []}
      - {eval_time: 8d2h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupRebootOverdue"}', value: 1}]}
  - name: certificates expire on day 31
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_certificate_expiration_timestamp_seconds{node="a"}', values: '2678400x400'}
    promql_expr_test:
      - {eval_time: 23h, expr: *firing, exp_samples: []}
      - {eval_time: 25h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupCertificatesExpiring"}', value: 1}]}
  - name: a backup target is unavailable
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_snapshots_overdue', values: '1x99'}
    promql_expr_test:
      - {eval_time: 30m, expr: *firing, exp_samples: []}
      - {eval_time: 2h, expr: *firing, exp_samples: [{labels: '{alertname="SmartupSnapshotsOverdue"}', value: 1}]}
  - name: the webhook rejects notifications
    interval: 5m
    input_series:
      - {series: 'smartup_controller_is_leader', values: '1x2400'}
      - {series: 'smartup_notifications_failing', values: '1x99'}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="SmartupNotificationsFailing"}', value: 1}]}
