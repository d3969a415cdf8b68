# Prometheus alerting rules. See docs/how-to/monitor.md.
#
# The hosts that share a database must share a `job`, whose name contains "forebay". They all report
# the same counts of runs and messages, so those are aggregated with `max`.
groups:
  - name: forebay
    rules:
      - alert: ForebayDown
        expr: absent(up{job=~".*forebay.*"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No Forebay host is reachable
          description: Webhooks are probably not being accepted. Check the hosts and their logs.

      - alert: ForebayHostDown
        expr: up{job=~".*forebay.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.instance }} is unreachable
          description: Other hosts take over its work if they share its database.

      - alert: ForebayStalled
        expr: forebay_stalls > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Processing is stalled on {{ $labels.instance }}
          description: Read the reasons at /readyz and run `forebay doctor`.

      - alert: ForebayWorkOverdue
        expr: max by (job, stage) (forebay_overdue_seconds) >= 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Due work is waiting without a reason at the stage {{ $labels.stage }}
          description: The watchdog could not repair it. Read the findings at /readyz.

      - alert: ForebayWatchdogRepaired
        expr: sum by (job, instance) (increase(forebay_watchdog_repairs_total[30m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The watchdog had to repair a stall on {{ $labels.instance }}
          description: Look for the cause in the log, such as a failover of the database.

      - alert: ForebayIntakeFailing
        expr: |
          sum by (job) (rate(forebay_intake_responses_total{status="503", reason!~"quota_exceeded|tenant_disabled|stored|duplicate"}[5m]))
            / sum by (job) (rate(forebay_intake_responses_total{status=~"2..|503"}[5m])) > 0.01
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: More than 1% of webhooks are refused with 503
          description: Some providers never retry. Run `forebay routes --rejections` for the reason.

      - alert: ForebaySignaturesRejected
        expr: |
          sum by (job) (rate(forebay_intake_responses_total{reason=~"signature_(mismatch|stale)"}[10m]))
            / sum by (job) (rate(forebay_intake_responses_total{status=~"2..|401"}[10m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 10% of webhooks have a wrong or stale signature
          description: A secret or the clock may be wrong. Run `forebay routes --rejections`.

      - alert: ForebaySendsFailing
        expr: |
          sum by (job) (rate(forebay_send_responses_total{result!~"accepted|quota_exceeded|tenant_disabled"}[5m]))
            / sum by (job) (rate(forebay_send_responses_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the requests to the send API fail
          description: The `result` label of the metric has the error code.

      - alert: ForebayFailedRuns
        expr: |
          max by (job) (
            forebay_runs{status="failed"} - min_over_time(forebay_runs{status="failed"}[30m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Runs have failed for good
          description: Run `forebay run list --status failed`, fix the cause and replay them.

      - alert: ForebayFailedMessages
        expr: |
          max by (job) (
            forebay_messages{state="failed"} - min_over_time(forebay_messages{state="failed"}[30m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Messages have failed for good
          description: Run `forebay message show --state failed`, fix the cause and redrive them.

      - alert: ForebayRewound
        expr: max by (job) (forebay_rewind_until_timestamp_seconds) > 0
        labels: {severity: critical}
        annotations:
          summary: The database went back in time, and may have lost acknowledged webhooks
          description: >-
            Have everything from
            {{ range query "max by (job) (forebay_rewind_since_timestamp_seconds)" -}}
            {{ if eq .Labels.job $labels.job }}{{ humanizeTimestamp .Value }}{{ end }}{{ end }}
            to {{ humanizeTimestamp $value }} resent. Run `forebay rewind`.

      - alert: ForebayHeld
        expr: max by (job) (forebay_held) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Delivery and flows are held
          description: Run `forebay rewind --release` when they may continue.

      - alert: ForebayUncertainMessages
        expr: max by (job) (forebay_oldest_uncertain_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: The outcome of an attempt has been unknown for 15 minutes
          description: Run `forebay message show` with `--state uncertain` or `--state retrying`, and resolve it.

      - alert: ForebayTenantQuota
        expr: max by (job, level) (forebay_tenant_quotas) > 0
        labels: {severity: warning}
        annotations:
          summary: A tenant is near its storage quota, or over it
          description: From `reached` on, its new webhooks and sends are refused. Run `forebay tenant show`.

      - alert: ForebayBacklog
        expr: max by (job) (forebay_queued_runs{queued_for="executor"}) > 1000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Events arrive faster than they are processed
          description: Run `forebay status`. Add executors or hosts.

      - alert: ForebayDestinationFailing
        expr: |
          sum by (job, destination) (
            rate(forebay_publish_attempts_total{outcome=~"retriable|permanent|uncertain"}[15m])
          ) / sum by (job, destination) (rate(forebay_publish_attempts_total[15m])) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 25% of the attempts to {{ $labels.destination }} fail
          description: Run `forebay message show --state retrying` and inspect a message.

      - alert: ForebayRunsStuck
        expr: max by (job) (forebay_stuck_runs) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Runs are stuck and need attention
          description: Run `forebay run list --stuck` to see what they wait for.

      - alert: ForebayNotificationsDropped
        expr: sum by (job) (increase(forebay_notifications_dropped_total[30m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Notifications are dropped, because too many are undelivered
          description: Run `forebay lane show`, and check the application that receives them.

      - alert: ForebayRetentionBehind
        expr: max by (job) (max_over_time(forebay_retention_lag_seconds[5m])) > 3600
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Retention is more than an hour behind, so the database grows
          description: Run `forebay status retention`, and check the log and the load of the database.

      - alert: ForebayCircuitOpen
        expr: sum by (job) (forebay_timeline_circuits{state=~"open|half_open"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Delivery to a failing destination is suspended
          description: Messages are kept. Run `forebay lane show --degraded`.

      - alert: ForebayDestinationUnknown
        expr: sum by (job) (forebay_timeline_due_not_admitted{reason="capability"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Messages are waiting for an unknown destination
          description: Find it with `forebay lane show`. Define it on all hosts, or cancel them.

      - alert: ForebayCredentialUnusable
        expr: sum by (job) (rate(forebay_requests_held_total{reason="unusable"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Requests are waiting for a missing, failing or revoked connection or credential
          description: Run `forebay connection show --status rejected` and `forebay credential show`.

      - alert: ForebayClockUntrusted
        expr: max by (job, instance) (forebay_timeline_clock_untrusted) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} distrusts its clock and sends nothing
          description: Check time synchronization and the latency to the database.

      - alert: ForebayClockJumped
        expr: abs(forebay_clock_jump_seconds) > 0
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} has seen the {{ $labels.clock }} clock jump, and will soon trust it
          description: Run `forebay clock`. Correct the clock now, or accept it with `--accept`.

      - alert: ForebayServiceBoundBreached
        expr: max by (job, load) (forebay_timeline_breaches) > 0
        labels: {severity: warning}
        annotations:
          summary: A ready lane has waited longer than its bound, with a load {{ $labels.load }} the envelope
          description: Run `forebay lane show --gaps`.

      - alert: ForebayResourceExhausted
        expr: forebay_pressure == 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} has run out of {{ $labels.resource }} capacity
          description: It claims no new work until the resource recovers.

      - alert: ForebayDiskFilling
        expr: predict_linear(forebay_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The data disk of {{ $labels.instance }} will be full within four hours
          description: Add space or shorten retention.

      - alert: ForebayOldSnapshot
        expr: max by (job) (forebay_store_horizon_age_transactions) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An old snapshot in PostgreSQL is slowing down claims and deliveries
          description: Run `forebay doctor`, which names what holds it, and end that.

      - alert: ForebayCertificateNotReloaded
        expr: max by (job, instance) (forebay_tls_reload_failing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.instance }} cannot load its new TLS certificate
          description: It keeps serving the previous one, which may expire. The log has the cause.

      - alert: ForebayLaneRepaired
        expr: increase(forebay_lane_repairs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.instance }} repaired a stuck lane
          description: Work continues, but this indicates a bug. Please report it with the log.

      - alert: ForebaySpanExportFailing
        expr: sum by (job) (rate(forebay_spans_exported_total{outcome="failed"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Spans are being dropped
          description: Check the OTLP collector. Webhooks and messages are not affected.
