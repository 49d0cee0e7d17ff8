# Prometheus alerting rules for what kube-prometheus has no rules for: Raft, the disks of nodes, and the gateway.
# They expect the jobs that monitoring.md describes. With the Prometheus operator, use this as the spec of a PrometheusRule.
groups:
  - name: copepod
    rules:
      - alert: CopepodNoLeader
        expr: etcd_server_has_leader{job="apiserver"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has no leader. Run `copepod server list`."
      - alert: CopepodServerDown
        expr: copepod_raft_peer_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.server }} is not ready. Run `copepod server list` for the cause."
      - alert: CopepodServerBehind
        expr: copepod_raft_peer_lag_entries > 1000 and copepod_raft_peer_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.server }} does not keep up with the Raft log. Check its disk and its network."
      - alert: CopepodFrequentLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="apiserver"}[15m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} sees frequent elections. Check the disks and the network of the servers."
      - alert: CopepodSlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="apiserver"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of server {{ $labels.instance }} is too slow for the Raft log."
      - alert: CopepodNodeDiskFilling
        expr: copepod_node_filesystem_avail_bytes < copepod_node_filesystem_warn_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The file system of {{ $labels.path }} on {{ $labels.instance }} is nearly full."
      - alert: CopepodGatewayErrors
        expr: |
          sum by (route) (rate(copepod_gateway_requests_total{code="5xx"}[5m]))
            / sum by (route) (rate(copepod_gateway_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.route }} fail."
      - alert: CopepodCertificateExpiring
        expr: min by (namespace, secret) (copepod_gateway_certificate_expiration_timestamp_seconds) - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in the Secret {{ $labels.namespace }}/{{ $labels.secret }} expires within a week."
