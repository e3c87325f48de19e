# Give each cluster its own job, with "tollkeeper" in the name.
groups:
  - name: tollkeeper
    rules:
      - alert: TollkeeperMissing
        expr: absent(up{job=~".*tollkeeper.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no Tollkeeper targets. The job name must contain "tollkeeper".
          runbook_url: docs/operating/runbook/cluster.md#prometheus-has-no-targets
      - alert: TollkeeperNodeDown
        expr: up{job=~".*tollkeeper.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable. Check its log and restart it."
          runbook_url: docs/operating/runbook/cluster.md#a-node-is-down
      - alert: TollkeeperNoLeader
        expr: sum by (job) (tollkeeper_cluster_leader) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot make exact decisions."
          runbook_url: docs/operating/runbook/cluster.md#quorum-loss
      - alert: TollkeeperCannotDecide
        expr: tollkeeper_cluster_in_contact == 0
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not connected to a leader with a quorum, or has not caught up. Run `tollkeeper cluster status` for the cause."
          runbook_url: docs/operating/runbook/cluster.md#a-node-is-not-ready
      - alert: TollkeeperChecksUndecided
        expr: sum by (job, api) (rate(tollkeeper_checks_total{decision="unavailable"}[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Checks for {{ $labels.api }} are not getting exact decisions. Look for quorum loss, high latency between nodes, a slow disk or a full counter table.
          runbook_url: docs/operating/runbook/requests.md#checks-get-no-exact-decision
      - alert: TollkeeperAnswersLocally
        expr: sum without (decision) (rate(tollkeeper_local_answers_total[2m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is in local fallback, so limits may admit more than their quotas. Run `tollkeeper top` for the cause."
          runbook_url: docs/operating/runbook/requests.md#checks-get-no-exact-decision
      - alert: TollkeeperPrivateCountersDropped
        expr: increase(tollkeeper_private_counters_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is evicting local fallback counters because it is at capacity, so the quotas of some keys reset."
          runbook_url: docs/operating/runbook/requests.md#local-fallback-counters-are-evicted
      - alert: TollkeeperNodesTooFarApart
        expr: tollkeeper_cluster_late_log_seconds and ignoring (alarm) tollkeeper_cluster_alarm{alarm="distant_nodes"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            Commits take {{ $value | humanizeDuration }} on {{ $labels.instance }}, but callers wait only
            {{ range printf "%s{job=%q,instance=%q}" "tollkeeper_cluster_caller_wait_seconds" $labels.job $labels.instance | query }}{{ value . | humanizeDuration }}{{ end }},
            so their checks get no exact decision. Latency between the nodes is high. Raise the timeouts as `tollkeeper status` recommends,
            set `answer = "memory"` on the limits, or run one cluster per region.
          runbook_url: docs/operating/runbook/cluster.md#nodes-are-too-far-apart
      - alert: TollkeeperElectionTimeoutTooShort
        expr: tollkeeper_cluster_alarm{alarm="election_timeout"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Latency from {{ $labels.instance }} to its peers is too high for it to win an election. Raise --election-timeout on all nodes.'
          runbook_url: docs/operating/runbook/cluster.md#the-election-timeout-is-too-short
      - alert: TollkeeperCommitsSlow
        expr: tollkeeper_cluster_alarm{alarm="slow_commits"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Commits on {{ $labels.instance }} are so slow that gateways time out. Check the disks, the network and the load.
          runbook_url: docs/operating/runbook/cluster.md#slow-commits
      - alert: TollkeeperRequestsMatchNoLimit
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="unmatched"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests to {{ $labels.api }} match no limit, so all of them are allowed. Compare the gateway's paths with the policy's routes.
          runbook_url: docs/operating/runbook/limits.md#requests-match-no-limit
      - alert: TollkeeperApiSwitchedOff
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="switched_off"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: All limits of {{ $labels.api }} are disabled by overrides. Run `tollkeeper override list` to see the overrides.
          runbook_url: docs/operating/runbook/limits.md#overrides-have-disabled-every-limit
      # A gateway may send its checks to one node and its reports to another.
      - alert: TollkeeperReportsMissing
        expr: >-
          max by (job, api) (tollkeeper_api_alarm{alarm="no_reports"}) == 1
          unless sum by (job, api) (rate(tollkeeper_reports_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A limit of {{ $labels.api }} counts only reports but receives none, so it never denies. Configure the gateway to send reports.
          runbook_url: docs/operating/runbook/limits.md#reports-are-missing
      - alert: TollkeeperCostsDropped
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="dropped_costs"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A limit of {{ $labels.api }} drops the token costs that a gateway sends after each call. Set `charge = "debt"` on the limit.
          runbook_url: docs/operating/runbook/limits.md#costs-are-dropped
      - alert: TollkeeperAttributeNeverArrives
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="no_attribute"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests to {{ $labels.api }} lack an attribute that a limit or rule needs. Run `tollkeeper status` to see which one.
          runbook_url: docs/operating/runbook/limits.md#an-attribute-is-missing
      - alert: TollkeeperProxyCountsAsClient
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="proxy_as_client"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: All requests to {{ $labels.api }} are attributed to a proxy's address instead of the client's. Check X-Forwarded-For and --http-trusted.
          runbook_url: docs/operating/runbook/limits.md#a-proxy-is-counted-as-the-client
      - alert: TollkeeperSevereAlarm
        expr: tollkeeper_cluster_alarm{alarm=~"log_full|diverged"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.alarm }}."
          runbook_url: docs/operating/runbook/README.md#prometheus-alerts
      - alert: TollkeeperWriteOffsAtBound
        expr: max by (job) (tollkeeper_cluster_alarm{alarm="write_offs"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A limit in {{ $labels.job }} has stopped using quota shares after repeated crashes, and now replicates before responding. Run `tollkeeper cluster status` to see which one.
          runbook_url: docs/operating/runbook/cluster.md#quota-shares-are-written-off
      - alert: TollkeeperAlarm
        expr: tollkeeper_cluster_alarm{alarm!~"log_full|diverged|distant_nodes|election_timeout|slow_commits|write_offs"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.alarm }}."
          runbook_url: docs/operating/runbook/README.md#cluster-alarms
      - alert: TollkeeperManyElections
        expr: max by (job) (changes(tollkeeper_cluster_term[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has frequent leader elections. Check the network, the load and the disks."
          runbook_url: docs/operating/runbook/cluster.md#frequent-leader-elections
      - alert: TollkeeperNodeLags
        expr: max by (job, peer) (tollkeeper_cluster_peer_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} of {{ $labels.job }} has high replication lag.
          runbook_url: docs/operating/runbook/cluster.md#replication-lag
      - alert: TollkeeperClocksDiffer
        expr: max by (job) (abs(tollkeeper_cluster_peer_clock_offset_seconds)) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Clock skew in {{ $labels.job }} exceeds one second. Check NTP.
          runbook_url: docs/operating/runbook/cluster.md#clock-skew
      - alert: TollkeeperClockRunsFast
        expr: increase(tollkeeper_cluster_clock_handovers_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} runs fast. Check its hardware.
          runbook_url: docs/operating/runbook/cluster.md#clock-skew
      # The counter is cluster-wide. A restarting node replays it from the log, which increase() would read as new write-offs.
      - alert: TollkeeperSharesWrittenOff
        expr: max by (job) (tollkeeper_cluster_write_offs_total) > max by (job) (max_over_time(tollkeeper_cluster_write_offs_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: A node in {{ $labels.job }} was lost before its final flush, so its quota shares count as spent. The server log identifies the node.
          runbook_url: docs/operating/runbook/cluster.md#quota-shares-are-written-off
      - alert: TollkeeperLimitIsFull
        expr: sum by (job, api, limit) (increase(tollkeeper_refused_keys_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: The limit {{ $labels.api }}.{{ $labels.limit }} has no capacity for new keys, so its `when_unavailable` setting applies to them.
          runbook_url: docs/operating/runbook/memory.md#a-limit-is-full
      - alert: TollkeeperTotalsFillUp
        expr: max by (job, api) (tollkeeper_totals_fill_ratio) > 0.8
        labels: {severity: warning}
        annotations:
          summary: The API {{ $labels.api }} is running out of capacity for the usage totals of new customers. Add memory, or shorten `keep` with `tollkeeper policy apply --delete-now`.
          runbook_url: docs/operating/runbook/memory.md#no-capacity-for-usage-totals
      - alert: TollkeeperRequestIdsGoEarly
        expr: min by (job) (tollkeeper_request_ids_lasted_seconds > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Request ids (idempotency keys) in {{ $labels.job }} are evicted after only {{ $value }} s, so a later retry is charged twice.
          runbook_url: docs/operating/runbook/memory.md#idempotency-keys-are-evicted-early
      - alert: TollkeeperHistoryFails
        expr: max by (job, store) (tollkeeper_history_failing) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Some {{ $labels.store }} are not being recorded in {{ $labels.job }}. See the web console for the cause.
          runbook_url: docs/operating/runbook/README.md#prometheus-alerts
      - alert: TollkeeperMemoryFillsUp
        expr: max by (job) (tollkeeper_memory_state_bytes / tollkeeper_memory_state_bytes_max) > 0.875
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Memory is nearly full in {{ $labels.job }}. Once it is full, new keys get no exact decision. Raise --max-memory.
          runbook_url: docs/operating/runbook/memory.md#the-memory-budget-is-nearly-used-up
      - alert: TollkeeperTableFillsUp
        expr: sum without (api, limit) (tollkeeper_keys) / tollkeeper_keys_max > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The counter table on {{ $labels.instance }} is over 70% full, and by default a single limit can use at most 80%. Raise --max-keys.
          runbook_url: docs/operating/runbook/memory.md#the-counter-table-is-filling-up
      - alert: TollkeeperReservationsFillUp
        expr: max by (job) (tollkeeper_reservations_fill_ratio) > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Reservations in {{ $labels.job }} are at over 70% of capacity. Look for clients that do not settle their reservations.
          runbook_url: docs/operating/runbook/memory.md#too-many-open-reservations
      - alert: TollkeeperRedisKeysFillUp
        expr: max by (job) (tollkeeper_redis_bytes / tollkeeper_redis_bytes_max) > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Redis keys in {{ $labels.job }} are at over 70% of capacity, and new keys are rejected at 87.5%. Raise --resp-max-bytes or --max-memory.
          runbook_url: docs/operating/runbook/memory.md#redis-keys-are-filling-up
      - alert: TollkeeperSnapshotFailed
        expr: increase(tollkeeper_snapshots_total{outcome="failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to write a snapshot. See its log for the cause."
          runbook_url: docs/operating/runbook/storage.md#a-snapshot-failed
      - alert: TollkeeperPolicyRefused
        expr: increase(tollkeeper_policy_reload_total{result="failure"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected a new policy. Run `tollkeeper status` for the cause."
          runbook_url: docs/operating/runbook/limits.md#a-policy-is-rejected
      - alert: TollkeeperNoticesFail
        expr: increase(tollkeeper_notices_total{outcome!="delivered"}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot deliver webhook events. Run `tollkeeper top` for the cause."
          runbook_url: docs/operating/runbook/requests.md#webhook-deliveries-fail
      - alert: TollkeeperCertificateExpires
        expr: tollkeeper_certificate_expiration_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.file }} on {{ $labels.instance }} expires within two weeks. Renew it."
          runbook_url: docs/operating/runbook/requests.md#a-certificate-is-about-to-expire
      - alert: TollkeeperHandshakesFail
        expr: increase(tollkeeper_tls_handshake_failures_total[1h]) > 100
        labels: {severity: warning}
        annotations:
          summary: Many TLS handshakes are failing on {{ $labels.instance }}. See its log for the cause.
          runbook_url: docs/operating/runbook/requests.md#tls-handshakes-fail
      - alert: TollkeeperCallersGiveUp
        # A gateway also cancels a call when its own client disconnects, so a few cancellations are normal.
        expr: >-
          sum by (job, protocol) (rate(tollkeeper_unserved_total{protocol!="admin",cause="given_up"}[2m]))
          > sum by (job, protocol) (rate(tollkeeper_requests_total[2m])) / 1000
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Callers of {{ $labels.job }} over {{ $labels.protocol }} time out or disconnect before the response, so gateways may fail open. Look for slow commits, or raise the callers' timeout.
          runbook_url: docs/operating/runbook/requests.md#callers-time-out
      - alert: TollkeeperCallersUnserved
        # Some Redis clients and monitoring tools probe for optional commands, so unknown commands count
        # only above one per second, or above 5% of the port's requests.
        expr: >-
          sum by (job, protocol, cause) (rate(tollkeeper_unserved_total{protocol!="admin",cause!~"unknown_command|given_up"}[2m])) > 0
          or sum by (job, protocol, cause) (rate(tollkeeper_unserved_total{protocol="admin",cause="not_found"}[2m])) > 0
          or sum by (job, protocol, cause) (rate(tollkeeper_unserved_total{cause="unknown_command"}[2m]))
          > on (job, protocol) group_left clamp_max(sum by (job, protocol) (rate(tollkeeper_requests_total[2m])) / 20, 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Callers of {{ $labels.job }} over {{ $labels.protocol }} get no decision ({{ $labels.cause }}), so gateways may fail open. See the server log for the fix.
          runbook_url: docs/operating/runbook/requests.md#callers-get-no-decision
