# Run with `promtool test rules alerts.test.yml`. There is one sample per minute. Each alert must be
# silent at 30m, when its problem begins, and must fire exactly once at 59m.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="forebay", instance="a"}
        values: 1+0x30 0+0x40
      - series: up{job="forebay", instance="b"}
        values: 0+0x70
    alert_rule_test:
      - {alertname: ForebayDown, eval_time: 30m}
      - alertname: ForebayDown
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No Forebay host is reachable
              description: Webhooks are probably not being accepted. Check the hosts and their logs.

  - interval: 1m
    input_series:
      - series: up{job="forebay", instance="a"}
        values: 1+0x20 0 1+0x8 0+0x40
    alert_rule_test:
      - {alertname: ForebayHostDown, eval_time: 30m}
      - alertname: ForebayHostDown
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: Host a is unreachable
              description: Other hosts take over its work if they share its database.

  - interval: 1m
    input_series:
      - series: forebay_stalls{job="forebay", instance="a"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayStalled, eval_time: 30m}
      - alertname: ForebayStalled
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: a}
            exp_annotations:
              summary: Processing is stalled on a
              description: Read the reasons at /readyz and run `forebay doctor`.

  - interval: 1m
    input_series:
      - series: forebay_overdue_seconds{job="forebay", instance="a", stage="feed"}
        values: 0+0x30 60+60x40
      - series: forebay_overdue_seconds{job="forebay", instance="a", stage="runs"}
        values: 2+0x70
    alert_rule_test:
      - {alertname: ForebayWorkOverdue, eval_time: 30m}
      - alertname: ForebayWorkOverdue
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, stage: feed}
            exp_annotations:
              summary: Due work is waiting without a reason at the stage feed
              description: The watchdog could not repair it. Read the findings at /readyz.

  - interval: 1m
    input_series:
      - series: forebay_watchdog_repairs_total{job="forebay", instance="a", stage="messages"}
        values: 0+0x40 1+0x30
    alert_rule_test:
      - {alertname: ForebayWatchdogRepaired, eval_time: 30m}
      - alertname: ForebayWatchdogRepaired
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: The watchdog had to repair a stall on a
              description: Look for the cause in the log, such as a failover of the database.

  - interval: 1m
    input_series:
      - series: forebay_intake_responses_total{job="forebay", instance="a", status="503"}
        values: 0+0x30 60+60x40
      - series: forebay_intake_responses_total{job="forebay", instance="a", status="202"}
        values: 0+60x70
      - series: forebay_intake_responses_total{job="forebay", instance="a", status="404"}
        values: 0+90000x70
    alert_rule_test:
      - {alertname: ForebayIntakeFailing, eval_time: 30m}
      - alertname: ForebayIntakeFailing
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay}
            exp_annotations:
              summary: More than 1% of webhooks are refused with 503
              description: Some providers never retry. Run `forebay routes --rejections` for the reason.

  - interval: 1m
    input_series:
      - series: forebay_intake_responses_total{job="forebay", instance="a", status="401", reason="signature_mismatch"}
        values: 0+0x30 60+60x40
      - series: forebay_intake_responses_total{job="forebay", instance="a", status="202"}
        values: 0+60x70
    alert_rule_test:
      - {alertname: ForebaySignaturesRejected, eval_time: 30m}
      - alertname: ForebaySignaturesRejected
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: More than 10% of webhooks have a wrong or stale signature
              description: A secret or the clock may be wrong. Run `forebay routes --rejections`.

  - interval: 1m
    input_series:
      - series: forebay_send_responses_total{job="forebay", instance="a", result="tenant_busy"}
        values: 0+0x30 60+60x40
      - series: forebay_send_responses_total{job="forebay", instance="a", result="accepted"}
        values: 0+60x70
    alert_rule_test:
      - {alertname: ForebaySendsFailing, eval_time: 30m}
      - alertname: ForebaySendsFailing
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: More than 5% of the requests to the send API fail
              description: The `result` label of the metric has the error code.

  - interval: 1m
    input_series:
      - series: forebay_tenant_quotas{job="forebay", instance="a", level="reached"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayTenantQuota, eval_time: 30m}
      - alertname: ForebayTenantQuota
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, level: reached}
            exp_annotations:
              summary: A tenant is near its storage quota, or over it
              description: From `reached` on, its new webhooks and sends are refused. Run `forebay tenant show`.

  - interval: 1m
    input_series:
      - series: forebay_runs{job="forebay", instance="a", status="failed"}
        values: 7+0x30 8+0x40
      - series: forebay_runs{job="forebay", instance="b", status="failed"}
        values: 7+0x30 8+0x40
    alert_rule_test:
      - {alertname: ForebayFailedRuns, eval_time: 30m}
      - alertname: ForebayFailedRuns
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Runs have failed for good
              description: Run `forebay run list --status failed`, fix the cause and replay them.

  - interval: 1m
    input_series:
      - series: forebay_messages{job="forebay", instance="a", state="failed"}
        values: 7+0x10 2+0x20 3+0x40
      - series: forebay_messages{job="forebay", instance="b", state="failed"}
        values: 7+0x10 2+0x20 3+0x40
    alert_rule_test:
      - {alertname: ForebayFailedMessages, eval_time: 30m}
      - alertname: ForebayFailedMessages
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Messages have failed for good
              description: Run `forebay message show --state failed`, fix the cause and redrive them.

  - interval: 1m
    input_series:
      - series: forebay_rewind_since_timestamp_seconds{job="forebay", instance="a"}
        values: 0+0x30 1700000000+0x40
      - series: forebay_rewind_until_timestamp_seconds{job="forebay", instance="a"}
        values: 0+0x30 1700000100+0x40
      - series: forebay_held{job="forebay", instance="a"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayRewound, eval_time: 30m}
      - {alertname: ForebayHeld, eval_time: 30m}
      - alertname: ForebayRewound
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay}
            exp_annotations:
              summary: The database went back in time, and may have lost acknowledged webhooks
              description: >-
                Have everything from 2023-11-14 22:13:20 +0000 UTC to 2023-11-14 22:15:00 +0000 UTC
                resent. Run `forebay rewind`.
      - alertname: ForebayHeld
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Delivery and flows are held
              description: Run `forebay rewind --release` when they may continue.

  - interval: 1m
    input_series:
      - series: forebay_oldest_uncertain_seconds{job="forebay", instance="a"}
        values: 0+0x20 0+60x50
    alert_rule_test:
      - {alertname: ForebayUncertainMessages, eval_time: 30m}
      - alertname: ForebayUncertainMessages
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: The outcome of an attempt has been unknown for 15 minutes
              description: Run `forebay message show` with `--state uncertain` or `--state retrying`, and resolve it.

  - interval: 1m
    input_series:
      - series: forebay_queued_runs{job="forebay", instance="a", queued_for="executor"}
        values: 600+0x30 5000+0x40
      - series: forebay_queued_runs{job="forebay", instance="b", queued_for="executor"}
        values: 600+0x30 5000+0x40
    alert_rule_test:
      - {alertname: ForebayBacklog, eval_time: 30m}
      - alertname: ForebayBacklog
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Events arrive faster than they are processed
              description: Run `forebay status`. Add executors or hosts.

  - interval: 1m
    input_series:
      - series: forebay_publish_attempts_total{job="forebay", instance="a", destination="crm", outcome="retriable"}
        values: 0+0x30 60+60x40
      - series: forebay_publish_attempts_total{job="forebay", instance="a", destination="crm", outcome="published"}
        values: 0+60x70
      - series: forebay_publish_attempts_total{job="forebay", instance="a", destination="ci", outcome="published"}
        values: 0+60x70
    alert_rule_test:
      - {alertname: ForebayDestinationFailing, eval_time: 30m}
      - alertname: ForebayDestinationFailing
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, destination: crm}
            exp_annotations:
              summary: More than 25% of the attempts to crm fail
              description: Run `forebay message show --state retrying` and inspect a message.

  - interval: 1m
    input_series:
      - series: forebay_timeline_circuits{job="forebay", instance="a", state="open"}
        values: 0+0x30 1+0x20 0 1+0x20
      - series: forebay_timeline_circuits{job="forebay", instance="a", state="half_open"}
        values: 0+0x51 1 0+0x20
    alert_rule_test:
      - {alertname: ForebayCircuitOpen, eval_time: 30m}
      - alertname: ForebayCircuitOpen
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Delivery to a failing destination is suspended
              description: Messages are kept. Run `forebay lane show --degraded`.

  - interval: 1m
    input_series:
      - series: forebay_requests_held_total{job="forebay", instance="a", reason="unusable"}
        values: 0+0x30 60+60x40
      - series: forebay_requests_held_total{job="forebay", instance="a", reason="rate_limit"}
        values: 0+60x70
    alert_rule_test:
      - {alertname: ForebayCredentialUnusable, eval_time: 30m}
      - alertname: ForebayCredentialUnusable
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Requests are waiting for a missing, failing or revoked connection or credential
              description: Run `forebay connection show --status rejected` and `forebay credential show`.

  - interval: 1m
    input_series:
      - series: forebay_timeline_clock_untrusted{job="forebay", instance="a", shard="0"}
        values: 0+0x30 1+0x40
      - series: forebay_timeline_clock_untrusted{job="forebay", instance="a", shard="1"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayClockUntrusted, eval_time: 30m}
      - alertname: ForebayClockUntrusted
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: a}
            exp_annotations:
              summary: Host a distrusts its clock and sends nothing
              description: Check time synchronization and the latency to the database.

  - interval: 1m
    input_series:
      - series: forebay_pressure{job="forebay", instance="a", resource="memory"}
        values: 1+0x30 2+0x40
    alert_rule_test:
      - {alertname: ForebayResourceExhausted, eval_time: 30m}
      - alertname: ForebayResourceExhausted
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: a, resource: memory}
            exp_annotations:
              summary: Host a has run out of memory capacity
              description: It claims no new work until the resource recovers.

  - interval: 1m
    input_series:
      - series: forebay_disk_free_bytes{job="forebay", instance="a"}
        values: 1000+0x30 1000-25x40
    alert_rule_test:
      - {alertname: ForebayDiskFilling, eval_time: 30m}
      - alertname: ForebayDiskFilling
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: The data disk of a will be full within four hours
              description: Add space or shorten retention.

  - interval: 1m
    input_series:
      - series: forebay_tls_reload_failing{job="forebay", instance="a"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayCertificateNotReloaded, eval_time: 30m}
      - alertname: ForebayCertificateNotReloaded
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: Host a cannot load its new TLS certificate
              description: It keeps serving the previous one, which may expire. The log has the cause.

  - interval: 1m
    input_series:
      - series: forebay_lane_repairs_total{job="forebay", instance="a"}
        values: 0+0x30 1+0x40
    alert_rule_test:
      - {alertname: ForebayLaneRepaired, eval_time: 30m}
      - alertname: ForebayLaneRepaired
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: Host a repaired a stuck lane
              description: Work continues, but this indicates a bug. Please report it with the log.

  - interval: 1m
    input_series:
      - series: forebay_spans_exported_total{job="forebay", instance="a", outcome="failed"}
        values: 0+0x30 60+60x40
    alert_rule_test:
      - {alertname: ForebaySpanExportFailing, eval_time: 30m}
      - alertname: ForebaySpanExportFailing
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Spans are being dropped
              description: Check the OTLP collector. Webhooks and messages are not affected.

  - interval: 1m
    input_series:
      - series: forebay_timeline_due_not_admitted{job="forebay", instance="a", reason="capability"}
        values: 0+0x30 3+0x40
      - series: forebay_timeline_due_not_admitted{job="forebay", instance="a", reason="lane_paused"}
        values: 9+0x70
    alert_rule_test:
      - {alertname: ForebayDestinationUnknown, eval_time: 30m}
      - alertname: ForebayDestinationUnknown
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Messages are waiting for an unknown destination
              description: Find it with `forebay lane show`. Define it on all hosts, or cancel them.

  - interval: 1m
    input_series:
      - series: forebay_store_horizon_age_transactions{job="forebay", instance="a"}
        values: 20+0x30 5000+5000x40
    alert_rule_test:
      - {alertname: ForebayOldSnapshot, eval_time: 30m}
      - alertname: ForebayOldSnapshot
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: An old snapshot in PostgreSQL is slowing down claims and deliveries
              description: Run `forebay doctor`, which names what holds it, and end that.

  - interval: 1m
    input_series:
      - series: forebay_clock_jump_seconds{job="forebay", instance="a", clock="database"}
        values: 0+0x30 -3600+0x4 0+0x30
    alert_rule_test:
      - {alertname: ForebayClockJumped, eval_time: 30m}
      - alertname: ForebayClockJumped
        eval_time: 31m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: a, clock: database}
            exp_annotations:
              summary: Host a has seen the database clock jump, and will soon trust it
              description: Run `forebay clock`. Correct the clock now, or accept it with `--accept`.

  - interval: 1m
    input_series:
      - series: forebay_timeline_breaches{job="forebay", instance="a", load="within"}
        values: 0+0x30 1+0x40
      - series: forebay_timeline_breaches{job="forebay", instance="a", load="beyond"}
        values: 0+0x70
    alert_rule_test:
      - {alertname: ForebayServiceBoundBreached, eval_time: 30m}
      - alertname: ForebayServiceBoundBreached
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, load: within}
            exp_annotations:
              summary: A ready lane has waited longer than its bound, with a load within the envelope
              description: Run `forebay lane show --gaps`.

  - interval: 1m
    input_series:
      - series: forebay_notifications_dropped_total{job="forebay", instance="a"}
        values: 0+0x40 5+0x30
    alert_rule_test:
      - {alertname: ForebayNotificationsDropped, eval_time: 30m}
      - alertname: ForebayNotificationsDropped
        eval_time: 59m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Notifications are dropped, because too many are undelivered
              description: Run `forebay lane show`, and check the application that receives them.

  - interval: 1m
    input_series:
      - series: forebay_stuck_runs{job="forebay", instance="a"}
        values: 2+0x5 0+0x20 1+0x60
      - series: forebay_retention_lag_seconds{job="forebay", instance="a"}
        values: 600+0x30 4000+60x60
    alert_rule_test:
      - {alertname: ForebayRunsStuck, eval_time: 15m}
      - alertname: ForebayRunsStuck
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Runs are stuck and need attention
              description: Run `forebay run list --stuck` to see what they wait for.
      - {alertname: ForebayRetentionBehind, eval_time: 45m}
      - alertname: ForebayRetentionBehind
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay}
            exp_annotations:
              summary: Retention is more than an hour behind, so the database grows
              description: Run `forebay status retention`, and check the log and the load of the database.
