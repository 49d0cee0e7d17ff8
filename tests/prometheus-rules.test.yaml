# For `promtool test rules`: each rule of docs/reference/prometheus-rules.yaml is quiet for half an hour, and then fires.
rule_files: [../docs/reference/prometheus-rules.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="apiserver"}', values: 1x30 0x30}
      - {series: 'copepod_raft_peer_up{server="s2"}', values: 1x28 0 1 0x30}
      - {series: 'copepod_raft_peer_up{server="s3"}', values: 1x60}
      - {series: 'copepod_raft_peer_lag_entries{server="s3"}', values: 3x30 5000x30}
      - {series: 'etcd_server_leader_changes_seen_total{job="apiserver"}', values: 1x20 2 3 4x8 5+1x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="apiserver",le="0.008"}', values: 0+10x30 300x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="apiserver",le="1.024"}', values: 0+10x60}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="apiserver",le="+Inf"}', values: 0+10x60}
      - {series: copepod_node_filesystem_warn_bytes, values: 20x60}
      - {series: copepod_node_filesystem_avail_bytes, values: 20x30 10x30}
      - {series: 'copepod_gateway_requests_total{route="r",code="2xx"}', values: 0+100x60}
      - {series: 'copepod_gateway_requests_total{route="r",code="5xx"}', values: 0+1x30 50+20x30}
      - {series: copepod_gateway_certificate_expiration_timestamp_seconds, values: 607000x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 60m
        exp_samples: [{labels: '{}', value: 8}]
