# Cases for `promtool test rules`, for the alerts that take hours. Each check lists all alerts that fire.
rule_files: [rules.yml]
evaluation_interval: 4m
tests:
  - name: A healthy cluster
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_scrape_certificate_expiration_timestamp_seconds{job="kubefort",instance="a"}', values: 2678400x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w1"}', values: 2678400x60}
      - {series: 'kubefort_operation_progress_timestamp_seconds{job="kubefort",instance="a",kind="upgrade"}', values: 0+240x60}
      - {series: 'kubefort_etcd_snapshot_interval_seconds{job="kubefort",instance="a"}', values: 3600x60}
    promql_expr_test:
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 236m, exp_samples: []}

  - name: Certificates expire in 20 days
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_scrape_certificate_expiration_timestamp_seconds{job="kubefort",instance="a"}', values: 1728000x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w0"}', values: 1728000x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w1"}', values: 1728000x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w2"}', values: 1728000x60}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="FleetCAExpiring",severity="warning"}', values: 1x60}
    promql_expr_test:
      - {expr: *firing , eval_time: 56m, exp_samples: []}
      - {expr: *firing , eval_time: 64m, exp_samples: [{labels: '{alertname="KubefortScrapeCertificateExpiring"}', value: 1}, {labels: '{alertname="KubefortCertificateExpiring"}', value: 1}, {labels: '{alertname="KubefortFleetCAExpiring"}', value: 1}]}

  - name: Certificates expire in 6 days
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w0"}', values: 518400x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w1"}', values: 518400x60}
      - {series: 'kubefort_host_certificate_expiration_timestamp_seconds{job="kubefort",instance="a",host="w2"}', values: 518400x60}
    promql_expr_test:
      - {expr: *firing , eval_time: 8m, exp_samples: []}
      - {expr: *firing , eval_time: 72m, exp_samples: [{labels: '{alertname="KubefortCertificateAboutToExpire"}', value: 1}]}

  - name: A host is held off
    interval: 1m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x20}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x20}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="HostHeldOff",severity="error"}', values: 1x20}
    promql_expr_test:
      - {expr: *firing , eval_time: 8m, exp_samples: []}
      - {expr: *firing , eval_time: 16m, exp_samples: [{labels: '{alertname="KubefortHostNotRecovered"}', value: 1}]}

  - name: An operation stays in one phase
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_operation_progress_timestamp_seconds{job="kubefort",instance="a",kind="upgrade"}', values: 0x60}
    promql_expr_test:
      - {expr: *firing , eval_time: 60m, exp_samples: []}
      - {expr: *firing , eval_time: 80m, exp_samples: [{labels: '{alertname="KubefortOperationStuck"}', value: 1}]}

  - name: Snapshots stop, and an attempt hides that for some minutes
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="SnapshotTooOld",severity="warning"}', values: _x30 1x5 stale _ 1x25}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="SnapshotNotUploaded",severity="warning"}', values: _x30 1x30}
      - {series: 'kubefort_etcd_snapshot_interval_seconds{job="kubefort",instance="a"}', values: 3600x60}
    promql_expr_test:
      - {expr: *firing , eval_time: 172m, exp_samples: []}
      - {expr: *firing , eval_time: 188m, exp_samples: [{labels: '{alertname="KubefortSnapshotTooOld"}', value: 1}, {labels: '{alertname="KubefortSnapshotNotUploaded"}', value: 1}]}

  - name: Scheduled snapshots are off
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x60}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="SnapshotTooOld",severity="warning"}', values: _x30 1x5 stale _ 1x25}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="SnapshotNotUploaded",severity="warning"}', values: _x30 1x30}
      - {series: 'kubefort_etcd_snapshot_interval_seconds{job="kubefort",instance="a"}', values: 0x60}
    promql_expr_test:
      - {expr: *firing , eval_time: 188m, exp_samples: []}

  - name: The backup is outdated for a day, with a failover in between
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x400}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x400}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="BackupMissing",severity="warning"}', values: 1x100 stale}
      - {series: 'kubefort_problem{job="kubefort",instance="b",reason="BackupOutdated",severity="warning"}', values: _x102 1x300}
    promql_expr_test:
      - {expr: *firing , eval_time: 23h, exp_samples: []}
      - {expr: *firing , eval_time: 1448m, exp_samples: [{labels: '{alertname="KubefortBackupOutdated"}', value: 1}]}

  - name: A release is outdated, a patch is not installed, and a host is not rebooted
    interval: 4m
    input_series:
      - {series: 'up{job="kubefort",instance="a"}', values: 1x5100}
      - {series: 'kubefort_coordinator_leader{job="kubefort",instance="a"}', values: 1x5100}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="RuncOutdated",severity="warning"}', values: 1x400 stale}
      - {series: 'kubefort_problem{job="kubefort",instance="a",reason="PatchAvailable",severity="warning"}', values: 1x5100}
      - {series: 'kubefort_host_reboot_required{job="kubefort",instance="a",host="w1"}', values: 1x3000 stale}
    promql_expr_test:
      - {expr: *firing , eval_time: 23h, exp_samples: []}
      - {expr: *firing , eval_time: 25h, exp_samples: [{labels: '{alertname="KubefortReleaseOutdated"}', value: 1}]}
      - {expr: *firing , eval_time: 7d, exp_samples: []}
      - {expr: *firing , eval_time: 193h, exp_samples: [{labels: '{alertname="KubefortRebootRequired"}', value: 1}]}
      - {expr: *firing , eval_time: 337h, exp_samples: [{labels: '{alertname="KubefortPatchNotInstalled"}', value: 1}]}
