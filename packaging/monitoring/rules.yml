# Alert rules for Kubefort. They need Prometheus 2.42 or later, and one job for each cluster, named kubefort*.
#
# Only the leader reports on the cluster. The rules drop the label `instance`, look back over a window and keep firing
# for a while, so that a failover or a restart of the coordinator neither repeats nor resolves an alert.
# kubefort_problem is the judgement of `kfctl doctor`. A rule that uses it adds only how long the problem must last.
groups:
  - name: kubefort
    interval: 30s
    rules:
      # One series for each lasting problem of a host. A problem of more than 10 hosts gets one alert for all of them.
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            max by (job, host) (max_over_time(kubefort_host_connected[1m])) == 0
          )
        labels: {problem: down}
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            max by (job, host) (max_over_time(kubefort_host_healthy[5m])) == 0
            unless on (job, host) last_over_time(kubefort_host_paused[5m])
          )
        labels: {problem: unhealthy}
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            max by (job, host) (max_over_time(kubefort_host_converged[10m])) == 0
            unless on (job, host) last_over_time(kubefort_host_paused[5m])
          )
        labels: {problem: not-converged}
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            sum by (job, host) (increase(kubefort_host_drift_repairs_total[1h])) > 5
          )
        labels: {problem: drifting}
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            last_over_time(kubefort_host_error{reason="NoStatus"}[1m])
          )
        labels: {problem: not-reporting}
      - record: host:kubefort_problem:present
        expr: |
          group by (job, host) (
            last_over_time(kubefort_host_error{reason!="NoStatus"}[1m])
            unless on (job, host) last_over_time(kubefort_host_paused[5m])
          )
        labels: {problem: failing}
      - record: job:kubefort_problem:count
        expr: count by (job, problem) (host:kubefort_problem:present)

      - alert: KubefortNoLeader
        expr: |
          count by (job) (up{job=~"kubefort.*"})
          unless on (job) kubefort_coordinator_leader == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No coordinator that Prometheus can reach is the leader."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortnoleader

      - alert: KubefortCoordinatorDown
        expr: |
          up{job=~"kubefort.*"} == 0
          and on (job) max_over_time(kubefort_coordinator_leader[1m]) == 1
        for: 15m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The coordinator at {{ $labels.instance }} cannot be scraped."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortcoordinatordown

      - alert: KubefortSeveralLeaders
        expr: sum by (job) (kubefort_coordinator_leader) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} coordinators act as the leader."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortseveralleaders

      - alert: KubefortNotScraped
        expr: absent(up{job=~"kubefort.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no Kubefort coordinator as a target."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortnotscraped

      - alert: KubefortScrapeCertificateExpiring
        expr: |
          max by (job) (last_over_time(kubefort_scrape_certificate_expiration_timestamp_seconds[5m])) - time() < 30 * 86400
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus's client certificate expires in {{ $value | humanizeDuration }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortscrapecertificateexpiring

      - alert: KubefortControlPlaneHostDown
        expr: |
          host:kubefort_problem:present{problem="down"}
          and on (job, host) last_over_time(kubefort_host_info{role="control-plane"}[5m])
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The control-plane host {{ $labels.host }} is not connected."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortcontrolplanehostdown

      - alert: KubefortWorkerDown
        expr: |
          host:kubefort_problem:present{problem="down"}
          unless on (job, problem) job:kubefort_problem:count > 10
          unless on (job, host) last_over_time(kubefort_host_info{role="control-plane"}[5m])
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The worker {{ $labels.host }} is not connected."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortworkerdown

      - alert: KubefortManyHostsDown
        expr: job:kubefort_problem:count{problem="down"} > 10
        for: 3m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} hosts are not connected."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortmanyhostsdown

      - alert: KubefortHostNotRecovered
        expr: group by (job, reason) (last_over_time(kubefort_problem{reason=~"HostHeldOff|HostNotFenced"}[1m]))
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Unattended fencing does not bring a missing host back: {{ $labels.reason }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubeforthostnotrecovered

      - alert: KubefortControlPlaneComponentUnhealthy
        expr: |
          max by (job, host, component) (max_over_time(kubefort_host_component_healthy[1m])) == 0
          and on (job, host) last_over_time(kubefort_host_info{role="control-plane"}[5m])
          unless on (job, host) last_over_time(kubefort_host_paused[5m])
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.component }} on {{ $labels.host }} is unhealthy."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortcontrolplanecomponentunhealthy

      - alert: KubefortWorkerUnhealthy
        expr: |
          host:kubefort_problem:present{problem="unhealthy"}
          unless on (job, problem) job:kubefort_problem:count > 10
          unless on (job, host) last_over_time(kubefort_host_info{role="control-plane"}[5m])
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A component on the worker {{ $labels.host }} is unhealthy."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortworkerunhealthy

      - alert: KubefortHostNotConverged
        expr: |
          host:kubefort_problem:present{problem="not-converged"}
          unless on (job, problem) job:kubefort_problem:count > 10
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} does not match its spec."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubeforthostnotconverged

      - alert: KubefortHostKeepsDrifting
        expr: |
          host:kubefort_problem:present{problem="drifting"}
          unless on (job, problem) job:kubefort_problem:count > 10
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Something keeps changing Kubefort's resources on {{ $labels.host }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubeforthostkeepsdrifting

      - alert: KubefortHostNotReporting
        expr: |
          host:kubefort_problem:present{problem="not-reporting"}
          unless on (job, problem) job:kubefort_problem:count > 10
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent of {{ $labels.host }} is connected, but has not reported a status."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubeforthostnotreporting

      - alert: KubefortHostFailing
        expr: |
          host:kubefort_problem:present{problem="failing"}
          unless on (job, problem) job:kubefort_problem:count > 10
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} fails a check of kfctl status."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubeforthostfailing

      - alert: KubefortApplicationsFailing
        expr: |
          group by (job, reason) (
            kubefort_problem{severity="error", reason=~"Pod.*|NewServiceUnreachable|HostPortUnreachable|NodeCondition|Addon.*|PermissionMissing|WebhookUnavailable|APIServiceUnavailable"}
          )
        for: 30s
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Applications do not work as they should: {{ $labels.reason }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortapplicationsfailing

      - alert: KubefortManyHostsDegraded
        expr: job:kubefort_problem:count{problem!="down"} > 10
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} hosts have the problem {{ $labels.problem }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortmanyhostsdegraded

      - alert: KubefortCertificateExpiring
        expr: |
          7 * 86400 <= (min by (job) (last_over_time(kubefort_host_certificate_expiration_timestamp_seconds[5m])) - time())
          and (min by (job) (last_over_time(kubefort_host_certificate_expiration_timestamp_seconds[5m])) - time()) < 30 * 86400
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of a host expires within 30 days."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortcertificateexpiring

      - alert: KubefortCertificateAboutToExpire
        expr: |
          min by (job) (last_over_time(kubefort_host_certificate_expiration_timestamp_seconds[5m])) - time() < 7 * 86400
        for: 10m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "A certificate of a host expires within 7 days, or has expired."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortcertificateabouttoexpire

      - alert: KubefortFleetCAExpiring
        expr: group by (job) (last_over_time(kubefort_problem{reason="FleetCAExpiring"}[5m]))
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The fleet CA expires within a year."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortfleetcaexpiring

      - alert: KubefortOperationFailed
        expr: max by (job, kind) (last_over_time(kubefort_operation_failed[5m])) == 1
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "An operation of the kind {{ $labels.kind }} has failed."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortoperationfailed

      - alert: KubefortOperationStuck
        expr: |
          time() - max by (job, kind) (last_over_time(kubefort_operation_progress_timestamp_seconds[5m])) > 3600
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "An operation of the kind {{ $labels.kind }} has been in one phase for {{ $value | humanizeDuration }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortoperationstuck

      - alert: KubefortVirtualIPNotHeld
        expr: group by (job) (kubefort_problem{reason="VipNotHeld"})
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "No host holds the virtual IP."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortvirtualipnotheld

      - alert: KubefortVirtualIPHeldTwice
        expr: group by (job) (kubefort_problem{reason="VipHeldTwice"})
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Several hosts hold the virtual IP."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortvirtualipheldtwice

      - alert: KubefortVirtualIPNotAnnounced
        expr: group by (job) (kubefort_problem{reason="VipNotAnnounced"} and on (job, instance) kubefort_cluster_vip_announcers == 0)
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "No host announces the virtual IP over BGP."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortvirtualipnotannounced

      - alert: KubefortBgpSessionDown
        expr: count by (job, peer) (max by (job, host, peer) (max_over_time(kubefort_host_bgp_session_up[1m])) == 0)
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts have no BGP session with {{ $labels.peer }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortbgpsessiondown

      - alert: KubefortBfdSessionDown
        expr: count by (job, peer) (max by (job, host, peer) (max_over_time(kubefort_host_bfd_session_up[1m])) == 0)
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts have BGP but no BFD with {{ $labels.peer }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortbfdsessiondown

      - alert: KubefortServiceAddressFault
        expr: |
          max by (job, reason) (kubefort_service_address_problems{reason=~"AddressNotHeld|AddressHeldTwice|AddressConflict"}) > 0
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Service addresses have the problem {{ $labels.reason }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortserviceaddressfault

      - alert: KubefortServiceAddressPoolExhausted
        expr: max by (job) (kubefort_service_address_problems{reason="AddressPoolExhausted"}) > 0
        for: 15m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Services get no address, because the pool is used up."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortserviceaddresspoolexhausted

      - alert: KubefortEtcdDataUnexpected
        expr: group by (job) (kubefort_problem{reason="EtcdDataUnexpected"})
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "etcd has older data, or the data of another cluster."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortetcddataunexpected

      - alert: KubefortRestoreNotConfirmed
        expr: group by (job) (kubefort_problem{reason=~"RestoreNotConfirmed|OperatorsNotConfirmed"})
        for: 15m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The coordinator was restored from a backup, and waits for a confirmation."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortrestorenotconfirmed

      # Snapshots are not judged while one is being saved, so these two rules look back further.
      - alert: KubefortSnapshotTooOld
        expr: |
          group by (job) (last_over_time(kubefort_problem{reason=~"SnapshotMissing|SnapshotTooOld"}[15m]))
          and on (job) last_over_time(kubefort_etcd_snapshot_interval_seconds[5m]) > 0
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "There is no recent, verified etcd snapshot."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortsnapshottooold

      - alert: KubefortSnapshotNotUploaded
        expr: |
          group by (job) (last_over_time(kubefort_problem{reason="SnapshotNotUploaded"}[15m]))
          and on (job) last_over_time(kubefort_etcd_snapshot_interval_seconds[5m]) > 0
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The newest etcd snapshot is not in S3."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortsnapshotnotuploaded

      - alert: KubefortBackupOutdated
        expr: group by (job) (last_over_time(kubefort_problem{reason=~"BackupMissing|BackupOutdated"}[5m]))
        for: 1d
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The backup is missing or out of date."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortbackupoutdated

      - alert: KubefortReleaseOutdated
        expr: group by (job, reason) (last_over_time(kubefort_problem{reason=~"(Kubernetes|Etcd|Containerd|Runc)Outdated"}[5m]))
        for: 1d
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A release is out of support, or has a serious fault: {{ $labels.reason }}."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortreleaseoutdated

      # The default delay of three days and a weekly window take up to ten days.
      - alert: KubefortPatchNotInstalled
        expr: group by (job) (last_over_time(kubefort_problem{reason="PatchAvailable"}[5m]))
        for: 14d
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A patch release of Kubernetes has been available for two weeks."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortpatchnotinstalled

      - alert: KubefortRebootRequired
        expr: group by (job) (last_over_time(kubefort_host_reboot_required[5m]))
        for: 8d
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Hosts have required a reboot for over a week."
          runbook_url: file:///usr/share/kubefort/monitoring/alerts.md#kubefortrebootrequired
