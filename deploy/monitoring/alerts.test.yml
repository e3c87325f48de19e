# Each test is healthy for ten minutes, and then has one fault. Only the alert for that fault may fire.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="tollkeeper"}', values: 1x10 stale}
    promql_expr_test:
      - &quiet {eval_time: 10m, expr: 'count_over_time(ALERTS{alertstate="firing"}[10m])'}
      - <<: &firing {eval_time: 20m, expr: 'count by (alertname) (ALERTS{alertstate="firing"})'}
        exp_samples: [{labels: '{alertname="TollkeeperMissing"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="tollkeeper"}', values: 1x10 0x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperNodeDown"}', value: 1}]
  - interval: 1m
    input_series:
      - &up {series: 'up{job="tollkeeper"}', values: 1x30}
      - {series: 'tollkeeper_cluster_leader', values: 1x10 0x20}
      - {series: 'tollkeeper_cluster_leader{instance="b"}', values: 0x30}
      - {series: 'tollkeeper_cluster_leader{job="other"}', values: 1x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperNoLeader"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_in_contact', values: 1x10 0x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCannotDecide"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_checks_total{decision="unavailable"}', values: 0x6 5x3 60+60x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperChecksUndecided"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{alarm="log_full"}', values: 0x10 1x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperSevereAlarm"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{alarm="disk_low"}', values: 0x10 1x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperAlarm"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_term', values: 1x7 2+1x22}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperManyElections"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_peer_lag_entries', values: 9000x10 11000x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperNodeLags"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_peer_clock_offset_seconds', values: 0.5x10 -2x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperClocksDiffer"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_clock_handovers_total', values: 1x10 2x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperClockRunsFast"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_write_offs_total', values: 1x10 2x20}
      - {series: 'tollkeeper_cluster_write_offs_total{instance="b"}', values: 1x10 2x20}
      # A node of another cluster restarts, and replays earlier write-offs from its log.
      - {series: 'tollkeeper_cluster_write_offs_total{job="other"}', values: 3x4 0 3x10 0 3x12}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperSharesWrittenOff"}', value: 1}]
      - {eval_time: 28m, expr: 'ALERTS'}
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_refused_keys_total{limit="a"}', values: 7x10 8+1x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperLimitIsFull"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_keys{limit="a"}', values: 30x10 40x20}
      - {series: 'tollkeeper_keys{limit="b"}', values: 35x30}
      - {series: 'tollkeeper_keys_max', values: 100x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperTableFillsUp"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_memory_state_bytes{instance="a"}', values: 850x10 900x20}
      - {series: 'tollkeeper_memory_state_bytes_max{instance="a"}', values: 1000x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperMemoryFillsUp"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_history_failing{store="totals"}', values: 0x10 1x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperHistoryFails"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_totals_fill_ratio{api="shop"}', values: 0.75x10 0.85x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperTotalsFillUp"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_request_ids_lasted_seconds', values: 0x10 90x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperRequestIdsGoEarly"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_reservations_fill_ratio{instance="a"}', values: 0.65x10 0.75x20}
      - {series: 'tollkeeper_reservations_fill_ratio{instance="b"}', values: 0.65x10 0.75x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperReservationsFillUp"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_redis_bytes{instance="a"}', values: 650x10 750x20}
      - {series: 'tollkeeper_redis_bytes{instance="b"}', values: 650x10 750x20}
      - {series: 'tollkeeper_redis_bytes_max{instance="a"}', values: 1000x30}
      - {series: 'tollkeeper_redis_bytes_max{instance="b"}', values: 1000x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperRedisKeysFillUp"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_snapshots_total{outcome="failed"}', values: 1x10 2x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperSnapshotFailed"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_policy_reload_total{result="failure"}', values: 1x10 2x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperPolicyRefused"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_certificate_expiration_timestamp_seconds', values: 1210500x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCertificateExpires"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_tls_handshake_failures_total', values: 0+1x10 60+60x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperHandshakesFail"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_notices_total{outcome="failed"}', values: 1x10 8+1x20}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperNoticesFail"}', value: 1}]
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="envoy",cause="wrong_protocol"}', values: 0x2 9x7 10+1x20}
      - {series: 'tollkeeper_unserved_total{protocol="admin",cause="needs_tls"}', values: 0+1x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # A gateway names an unknown API, and asks again once a minute.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="binary",cause="not_found"}', values: 0x10 1+1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # A caller sends its checks to the admin port, and names an unknown API.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="admin",cause="not_found"}', values: 0x10 1+1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # Clients probe for a command on connect. Then every call from a low-traffic limiter is an unknown command.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="resp",cause="unknown_command"}', values: 0+2x10 32+12x19}
      - {series: 'tollkeeper_requests_total{protocol="resp"}', values: 0+100x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # A monitoring tool probes for commands. Then one limiter fails while much busier ones keep working.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="resp",cause="unknown_command"}', values: 0+20x10 320+120x19}
      - {series: 'tollkeeper_requests_total{protocol="resp"}', values: 0+600000x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # A script fails once. Then every call of a rarely used script is rejected.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="resp",cause="failed_command"}', values: 0x2 1x27}
      - {series: 'tollkeeper_unserved_total{protocol="resp",cause="refused_script"}', values: 0x10 1+1x19}
      - {series: 'tollkeeper_requests_total{protocol="resp"}', values: 0+600000x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersUnserved"}', value: 1}]
  # An election causes a brief local fallback. Then a node stays partitioned, and denies every request.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_local_answers_total{decision="allow"}', values: 0x3 40x26}
      - {series: 'tollkeeper_local_answers_total{decision="deny"}', values: 0x10 5+5x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperAnswersLocally"}', value: 1}]
  # Counters were dropped long ago. Then a flood drops more.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_private_counters_dropped_total', values: 7x10 8+1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperPrivateCountersDropped"}', value: 1}]
  # A link is briefly slow. Then a node moves to another region.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{job="j",instance="a",alarm="distant_nodes"}', values: 0x3 1 0x5 1x19}
      - {series: 'tollkeeper_cluster_late_log_seconds{job="j",instance="a"}', values: 0x3 0.21 0x5 0.21x19}
      - {series: 'tollkeeper_cluster_caller_wait_seconds{job="j",instance="a"}', values: 0x3 0.015 0x5 0.015x19}
      - {series: 'tollkeeper_cluster_alarm{job="j",instance="busy",alarm="distant_nodes"}', values: 0x30}
      - {series: 'tollkeeper_cluster_late_log_seconds{job="j",instance="busy"}', values: 0.09x30}
      - {series: 'tollkeeper_cluster_caller_wait_seconds{job="j",instance="busy"}', values: 0.05x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperNodesTooFarApart"}', value: 1}]
    alert_rule_test:
      - eval_time: 20m
        alertname: TollkeeperNodesTooFarApart
        exp_alerts:
          - exp_labels: {job: j, instance: a, severity: warning}
            exp_annotations:
              summary: >-
                Commits take 210ms on a, but callers wait only 15ms, so their checks get no exact decision. Latency between the nodes is high.
                Raise the timeouts as `tollkeeper status` recommends, set `answer = "memory"` on the limits, or run one cluster per region.
              runbook_url: docs/operating/runbook/cluster.md#nodes-are-too-far-apart
  # Latency to the peers is high, first briefly and then permanently.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{alarm="election_timeout"}', values: 0x3 1 0x5 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperElectionTimeoutTooShort"}', value: 1}]
  # A disk is slow, first briefly and then permanently.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{alarm="slow_commits"}', values: 0x3 1 0x5 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCommitsSlow"}', value: 1}]
  # A limit briefly reaches its write-off bound. Then a node keeps crashing.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_cluster_alarm{alarm="write_offs"}', values: 0x3 1 0x5 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperWriteOffsAtBound"}', value: 1}]
  # No request matches a limited route for a few minutes. Then the gateway changes its paths.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{api="a",alarm="unmatched"}', values: 0x2 1x3 0x3 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperRequestsMatchNoLimit"}', value: 1}]
  # An operator disables an API for a few minutes. The second time, the API stays disabled.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{api="a",alarm="switched_off"}', values: 0x2 1x3 0x3 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperApiSwitchedOff"}', value: 1}]
  # A limit drops the tokens of one customer for a few minutes, and later permanently.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{api="a",alarm="dropped_costs"}', values: 0x2 1x3 0x3 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCostsDropped"}', value: 1}]
  # An attribute is missing for a few minutes, and later permanently.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{api="a",alarm="no_attribute"}', values: 0x2 1x3 0x3 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperAttributeNeverArrives"}', value: 1}]
  # A load balancer hides client addresses for a few minutes, and later permanently.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{api="a",alarm="proxy_as_client"}', values: 0x2 1x3 0x3 1x19}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperProxyCountsAsClient"}', value: 1}]
  # One node receives the checks and another the reports, until the reports stop.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_api_alarm{instance="a",api="a",alarm="no_reports"}', values: 1x30}
      - {series: 'tollkeeper_reports_total{instance="b",api="a"}', values: 0+9x10 90x19}
      - {series: 'tollkeeper_reports_total{instance="b",api="other"}', values: 0+9x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperReportsMissing"}', value: 1}]
  # A few users of a busy site close their browsers. Then the gateway times out.
  - interval: 1m
    input_series:
      - *up
      - {series: 'tollkeeper_unserved_total{protocol="http",cause="given_up"}', values: 0+5x10 650+600x19}
      - {series: 'tollkeeper_requests_total{protocol="http"}', values: 0+60000x30}
    promql_expr_test:
      - *quiet
      - <<: *firing
        exp_samples: [{labels: '{alertname="TollkeeperCallersGiveUp"}', value: 1}]
