# Give each cluster its own job, with "tollkeeper" in the name.
groups:
  - name: tollkeeper
    rules:
      - alert: TollkeeperMissing
        expr: absent(up{job=~".*tollkeeper.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus knows no node. The name of the job must contain "tollkeeper".
          runbook_url: docs/operating/alerts.md
      - alert: TollkeeperNodeDown
        expr: up{job=~".*tollkeeper.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Read its log, and start it again."
          runbook_url: docs/operating/troubleshooting.md#something-is-wrong
      - alert: TollkeeperNoLeader
        expr: sum by (job) (tollkeeper_cluster_leader) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, so it makes no exact decisions."
          runbook_url: docs/operating/troubleshooting.md#when-a-majority-is-lost
      - alert: TollkeeperCannotDecide
        expr: tollkeeper_cluster_in_contact == 0
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot decide through the log. `tollkeeper cluster status` says why."
          runbook_url: docs/operating/troubleshooting.md#something-is-wrong
      - alert: TollkeeperChecksUndecided
        expr: sum by (job, api) (rate(tollkeeper_checks_total{decision="unavailable"}[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Checks of {{ $labels.api }} get no exact decision. Look for a lost majority, distant nodes, a slow disk or a full table.
          runbook_url: docs/operating/troubleshooting.md#something-is-wrong
      - alert: TollkeeperAnswersLocally
        expr: sum without (decision) (rate(tollkeeper_local_answers_total[2m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} decides checks by itself, so limits may admit more than their quotas. `tollkeeper top` says why."
          runbook_url: docs/reference/metrics.md#local-answers
      - alert: TollkeeperPrivateCountersDropped
        expr: increase(tollkeeper_private_counters_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for all keys that it decides by itself, so some get their quota again."
          runbook_url: docs/reference/metrics.md#local-answers
      - alert: TollkeeperNodesTooFarApart
        expr: tollkeeper_cluster_late_log_seconds and ignoring (alarm) tollkeeper_cluster_alarm{alarm="distant_nodes"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The log takes {{ $value | humanizeDuration }} at {{ $labels.instance }}, but callers wait only
            {{ range printf "%s{job=%q,instance=%q}" "tollkeeper_cluster_caller_wait_seconds" $labels.job $labels.instance | query }}{{ value . | humanizeDuration }}{{ end }},
            so their checks get no exact decision. The nodes are far apart. Raise the timeouts as `tollkeeper status` says,
            give the limits `answer = "memory"`, or run a cluster in each region.
          runbook_url: docs/operating/outages.md#a-log-that-is-always-late
      - alert: TollkeeperElectionTimeoutTooShort
        expr: tollkeeper_cluster_alarm{alarm="election_timeout"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is too far from the other nodes to be elected. Raise --election-timeout on all nodes.'
          runbook_url: docs/operating/troubleshooting.md#alarms
      - alert: TollkeeperCommitsSlow
        expr: tollkeeper_cluster_alarm{alarm="slow_commits"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Requests at {{ $labels.instance }} wait so long for the log that gateways give up. Check the disks, the network and the load.
          runbook_url: docs/operating/troubleshooting.md#alarms
      - alert: TollkeeperRequestsMatchNoLimit
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="unmatched"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests to {{ $labels.api }} match no limit, so they all pass. Compare the gateway's paths with the policy's routes.
          runbook_url: docs/operating/troubleshooting.md#limits-that-deny-nothing
      - alert: TollkeeperApiSwitchedOff
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="switched_off"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Overrides have switched off all limits of {{ $labels.api }}. `tollkeeper override list` shows them.
          runbook_url: docs/operating/troubleshooting.md#limits-that-deny-nothing
      # A gateway may send its checks to one node and its reports to another.
      - alert: TollkeeperReportsMissing
        expr: >-
          max by (job, api) (tollkeeper_api_alarm{alarm="no_reports"}) == 1
          unless sum by (job, api) (rate(tollkeeper_reports_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A limit of {{ $labels.api }} counts only reports and gets none, so it denies nothing. Have the gateway send them.
          runbook_url: docs/operating/troubleshooting.md#limits-that-deny-nothing
      - alert: TollkeeperCostsDropped
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="dropped_costs"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A gateway sends the tokens of {{ $labels.api }} after each call, and a limit drops them. Give it `charge = "debt"`.
          runbook_url: docs/operating/troubleshooting.md#limits-that-deny-nothing
      - alert: TollkeeperAttributeNeverArrives
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="no_attribute"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A limit or rule of {{ $labels.api }} needs an attribute that does not arrive. `tollkeeper status` names it.
          runbook_url: docs/operating/dead-limits.md#alarms
      - alert: TollkeeperProxyCountsAsClient
        expr: max by (job, api) (tollkeeper_api_alarm{alarm="proxy_as_client"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A proxy counts as the client of all requests to {{ $labels.api }}. Check X-Forwarded-For and --http-trusted.
          runbook_url: docs/operating/dead-limits.md#alarms
      - alert: TollkeeperSevereAlarm
        expr: tollkeeper_cluster_alarm{alarm=~"log_full|diverged"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.alarm }}."
          runbook_url: docs/operating/troubleshooting.md#alarms
      - alert: TollkeeperWriteOffsAtBound
        expr: max by (job) (tollkeeper_cluster_alarm{alarm="write_offs"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: After many crashes, a limit of {{ $labels.job }} uses the log and no longer memory. `tollkeeper cluster status` names it.
          runbook_url: docs/operating/answers-from-memory.md#the-most-that-crashes-cost
      - alert: TollkeeperAlarm
        expr: tollkeeper_cluster_alarm{alarm!~"log_full|diverged|distant_nodes|election_timeout|slow_commits|write_offs"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.alarm }}."
          runbook_url: docs/operating/troubleshooting.md#alarms
      - alert: TollkeeperManyElections
        expr: max by (job) (changes(tollkeeper_cluster_term[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps electing leaders. Check the network, the load and the disks."
          runbook_url: docs/operating/cluster.md#status
      - alert: TollkeeperNodeLags
        expr: max by (job, peer) (tollkeeper_cluster_peer_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} of {{ $labels.job }} does not keep up with the log.
          runbook_url: docs/operating/cluster.md#status
      - alert: TollkeeperClocksDiffer
        expr: max by (job) (abs(tollkeeper_cluster_peer_clock_offset_seconds)) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clocks of {{ $labels.job }} differ by more than a second. Check NTP.
          runbook_url: docs/operating/cluster.md#clocks
      - alert: TollkeeperClockRunsFast
        expr: increase(tollkeeper_cluster_clock_handovers_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} runs fast. Check its hardware.
          runbook_url: docs/operating/cluster.md#clocks
      # The count is the cluster's. A node that starts counts up to it again, which increase() would take for news.
      - alert: TollkeeperSharesWrittenOff
        expr: max by (job) (tollkeeper_cluster_write_offs_total) > max by (job) (max_over_time(tollkeeper_cluster_write_offs_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: A node of {{ $labels.job }} that answered from memory was gone without a last flush, so its shares count as spent. The log names it.
          runbook_url: docs/operating/answers-from-memory.md
      - alert: TollkeeperLimitIsFull
        expr: sum by (job, api, limit) (increase(tollkeeper_refused_keys_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: The limit {{ $labels.api }}.{{ $labels.limit }} has no room for new keys, so its `when_unavailable` answers for them.
          runbook_url: docs/operating/memory.md#counters
      - alert: TollkeeperTotalsFillUp
        expr: max by (job, api) (tollkeeper_totals_fill_ratio) > 0.8
        labels: {severity: warning}
        annotations:
          summary: The API {{ $labels.api }} will soon have no room for the totals of new customers.
          runbook_url: docs/guides/history.md#what-totals-cost
      - alert: TollkeeperRequestIdsGoEarly
        expr: min by (job) (tollkeeper_request_ids_lasted_seconds > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Request ids last only {{ $value }} s in {{ $labels.job }}, so a later retry is charged twice.
          runbook_url: docs/guides/request-ids.md#how-long-ids-last
      - alert: TollkeeperHistoryFails
        expr: max by (job, store) (tollkeeper_history_failing) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Some {{ $labels.store }} are not kept in {{ $labels.job }}. The console says why.
          runbook_url: docs/guides/history.md
      - alert: TollkeeperMemoryFillsUp
        expr: max by (job) (tollkeeper_memory_state_bytes / tollkeeper_memory_state_bytes_max) > 0.875
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Memory is nearly full in {{ $labels.job }}, and new keys get no exact decision once it is. Raise --max-memory.
          runbook_url: docs/operating/memory.md#the-budget
      - alert: TollkeeperTableFillsUp
        expr: sum without (api, limit) (tollkeeper_keys) / tollkeeper_keys_max > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The table of {{ $labels.instance }} is over 70 % full, and one limit may take 80 %. Raise --max-keys.
          runbook_url: docs/operating/memory.md#counters
      - alert: TollkeeperReservationsFillUp
        expr: max by (job) (tollkeeper_reservations_fill_ratio) > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Reservations take over 70 % of their room in {{ $labels.job }}. Look for clients that do not settle.
          runbook_url: docs/operating/memory.md#reservations
      - alert: TollkeeperRedisKeysFillUp
        expr: max by (job) (tollkeeper_redis_bytes / tollkeeper_redis_bytes_max) > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Keys of Redis clients take over 70 % of their room in {{ $labels.job }}, and new ones fail from 87.5 %. Raise --resp-max-bytes or --max-memory.
          runbook_url: docs/operating/memory.md#counters-of-redis-clients
      - alert: TollkeeperSnapshotFailed
        expr: increase(tollkeeper_snapshots_total{outcome="failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not save its counters. Its log says why."
          runbook_url: docs/operating/node.md#a-full-disk
      - alert: TollkeeperPolicyRefused
        expr: increase(tollkeeper_policy_reload_total{result="failure"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused a new policy. `tollkeeper status` says why."
          runbook_url: docs/reference/policy-errors.md#errors
      - alert: TollkeeperNoticesFail
        expr: increase(tollkeeper_notices_total{outcome!="delivered"}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot deliver notices. `tollkeeper top` says why."
          runbook_url: docs/guides/notices.md
      - alert: TollkeeperCertificateExpires
        expr: tollkeeper_certificate_expiration_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires within two weeks. Renew it."
          runbook_url: docs/operating/access.md#certificates
      - alert: TollkeeperHandshakesFail
        expr: increase(tollkeeper_tls_handshake_failures_total[1h]) > 100
        labels: {severity: warning}
        annotations:
          summary: Many TLS handshakes fail at {{ $labels.instance }}. Its log says why.
          runbook_url: docs/operating/access.md#certificates
      - alert: TollkeeperCallersGiveUp
        # A gateway also leaves when its own client does. So a few such callers are normal.
        expr: >-
          sum by (job, protocol) (rate(tollkeeper_unserved_total{protocol!="admin",cause="given_up"}[2m]))
          > sum by (job, protocol) (rate(tollkeeper_requests_total[2m])) / 1000
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Callers of {{ $labels.job }} leave before their answer over {{ $labels.protocol }}, so gateways may let requests pass. Look for slow commits, or raise their timeout.
          runbook_url: docs/operating/troubleshooting.md#callers-that-get-no-decision
      - alert: TollkeeperCallersUnserved
        # Some Redis clients and monitors try a command and do without it. So unknown commands count
        # only above one a second, or above a twentieth of the port's requests.
        expr: >-
          sum by (job, protocol, cause) (rate(tollkeeper_unserved_total{protocol!="admin",cause!~"unknown_command|given_up"}[2m])) > 0
          or sum by (job, protocol, cause) (rate(tollkeeper_unserved_total{cause="unknown_command"}[2m]))
          > on (job, protocol) group_left clamp_max(sum by (job, protocol) (rate(tollkeeper_requests_total[2m])) / 20, 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Callers of {{ $labels.job }} get no decision over {{ $labels.protocol }} ({{ $labels.cause }}), so gateways may let requests pass. The log says what helps.
          runbook_url: docs/operating/troubleshooting.md#callers-that-get-no-decision
