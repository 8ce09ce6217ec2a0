# Alert rules for Prometheus (docs/guides/metrics.md). Scrape each cluster as one job whose name begins with "raftpay".
# Each runbook_url is a path in the repository: set the external label raftpay_docs to the URL of your copy, with a
# final slash. critical: payments have stopped, or a disaster would lose some. warning: act before the next failure.
groups:
  - name: raftpay
    rules:
      - alert: RaftpayNoLeader
        expr: >-
          max by (job) (raftpay_is_leader * (raftpay_sample_age_seconds < bool 10)) == 0
          or max by (job) (up{job=~"raftpay.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, so payments have stopped"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#no-leader"
      - alert: RaftpayRefusesPayments
        expr: raftpay_is_refusing == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The leader {{ $labels.instance }} takes no payments; `raftpay status` says why"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#payments-have-stopped"
      - alert: RaftpayBackupStalled
        expr: max by (job) (raftpay_backup_behind_seconds) > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#backup-stalled"
      - alert: RaftpayNodeDown
        expr: up{job=~"raftpay.*"} == 0 or raftpay_sample_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or hangs"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#node-down"
      - alert: RaftpayPeerDisconnected
        expr: raftpay_peer_is_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#slow-link"
      - alert: RaftpayNotReady
        expr: raftpay_is_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not vote, lags, or has no working leader"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#lagging"
      - alert: RaftpayLeaderChanges
        expr: max by (job) (increase(raftpay_leader_changes_total[15m])) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#leader-changes"
      - alert: RaftpaySlowDisk
        expr: >-
          quantile_over_time(0.5, raftpay_fsync_seconds[1m]) > 0.015
          > on (job) group_left 5 * min by (job) (quantile_over_time(0.5, raftpay_fsync_seconds[1m]))
          or quantile_over_time(0.5, raftpay_fsync_max_seconds[1m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An fsync takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#slow-disk"
      - alert: RaftpayStarvedCpu
        expr: quantile_over_time(0.5, raftpay_stalled_ratio[1m]) > 0.25
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} waits for a processor {{ $value | humanizePercentage }} of the time"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#starved-cpu"
      - alert: RaftpaySlowLink
        expr: >-
          quantile_over_time(0.5, raftpay_peer_round_trip_min_seconds[1m])
          > 2 * raftpay_peer_round_trip_usual_seconds + 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A round trip from {{ $labels.instance }} to {{ $labels.peer }} now takes {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#slow-link"
      - alert: RaftpayLossyLink
        expr: rate(raftpay_peer_retransmits_total[2m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Packets from {{ $labels.instance }} to {{ $labels.peer }} are lost"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#slow-link"
      - alert: RaftpayDiskFilling
        expr: >-
          raftpay_disk_free_bytes < 0.1 * raftpay_disk_bytes
          or predict_linear(raftpay_disk_free_bytes[1h], 6 * 3600) < 0 and raftpay_uptime_seconds > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data volume of {{ $labels.instance }} is nearly full, or will be within six hours"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#filling"
      - alert: RaftpayMemoryFilling
        expr: raftpay_memory_free_bytes < 0.2 * raftpay_memory_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of memory"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#filling"
      - alert: RaftpayClockOff
        expr: abs(raftpay_clock_offset_seconds) > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#clock"
      - alert: RaftpayDamage
        expr: raftpay_damaged > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged files that are not repaired"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#damage"
      - alert: RaftpayCertificateExpiring
        expr: raftpay_certificate_left_seconds < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} or its CA expires in {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#certificate"
      - alert: RaftpayRequestsRefused
        expr: sum by (job, code) (rate(raftpay_refused_total{code!="not_leader"}[2m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses requests as {{ $labels.code }}"
          runbook_url: "{{ $externalLabels.raftpay_docs }}docs/runbook.md#refusals"
