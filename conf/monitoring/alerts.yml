# Prometheus alerting rules. `critical` means that clients are affected now, and `warning` that they will be unless
# someone acts. A standby node raises no alerts for refusing clients. Nor does a drained node, even if it is stopped
# within a day of the drain. The two rules on hermod_problem cover every condition that has no dedicated rule.
groups:
  - name: hermod
    rules:
      - alert: HermodNoNodeServes
        expr: max(hermod_ready) == 0 or absent(hermod_ready)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node accepts clients"
          description: "All nodes are down, drained or not ready. Start the nodes. `hermod status` on any of them names the cause and the remedy."

      - alert: HermodClientsAffected
        expr: max by (what, remedy) (hermod_problem{condition!~"log_failed|task_failed|excluded|starting_without_quorum|disk_full|disk_refusing|certificate_expired"}) == 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Clients are affected by a problem of the {{ $labels.what }}"
          description: "{{ $labels.remedy }}. `hermod status` names the cause."

      - alert: HermodNeedsAttention
        # Nodes of release 0.3.0 report no condition.
        expr: max by (what, remedy, condition) (hermod_problem{condition!="", condition!~"starting|stopping|full|store_unready|waits_for_votes|disk_slow|disk_filling|certificate_expiring|node_away|standby_behind|messages_dropped|queue_filling|stream_group_behind"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Problem of the {{ $labels.what }}: {{ $labels.condition }}"
          description: "{{ $labels.remedy }}. `hermod status` names the cause."

      - alert: HermodNodeDown
        expr: up{job="hermod"} == 0 unless on (instance) last_over_time(hermod_drained[1d]) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} does not answer"
          description: "Start the node, or run `hermod evict` on another node if it is gone for good."

      - alert: HermodNotReady
        expr: hermod_ready == 0 unless on (instance) (hermod_drained == 1 or hermod_condition{severity="planned"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} can't serve clients"
          description: "`hermod status` on that node names the cause and the remedy."

      - alert: HermodCertificateEnds
        expr: hermod_certificate_alarm == 1
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.port }} on node {{ $labels.instance }} ends soon"
          description: "Replace the files of the certificate and its key. The node loads them without a restart."

      - alert: HermodCertificateEnded
        expr: hermod_certificate_alarm == 2
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.port }} on node {{ $labels.instance }} has ended"
          description: "New connections to this port fail. Replace the files of the certificate and its key."

      - alert: HermodRangeWithoutLeader
        expr: max by (store, range) (hermod_range_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The store {{ $labels.store }} has no leader"
          description: "Too few of its replicas can be reached. `hermod status` names the nodes to start, or how to recover without them."

      - alert: HermodReplicaLags
        expr: max by (store, range) (hermod_range_committed_index) - on (store, range) group_right hermod_range_applied_index > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is {{ $value }} log entries behind the leader of the store {{ $labels.store }}"
          description: "If another node fails, the store may lose its majority. Check the disk and the network of this node."

      - alert: HermodRecovered
        # Recovering a range again changes only the time, which nodes of release 0.3.0 don't report.
        expr: >-
          hermod_range_recoveries > hermod_range_recoveries offset 10m
          or hermod_range_last_recovery_timestamp_seconds > hermod_range_last_recovery_timestamp_seconds offset 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} recovered the store {{ $labels.store }} without its majority"
          description: "`hermod recover --report` lists the losses that are possible."

      - alert: HermodDiskFills
        expr: hermod_disk_alarm == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of node {{ $labels.instance }} is nearly full"
          description: "From diskRefusePercent on, the node stores no new messages. Free disk space, or delete sessions and retained messages."

      - alert: HermodDiskRefuses
        expr: hermod_disk_alarm == 2 or hermod_disk_writable == 0
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} stores no new messages"
          description: "Its disk is full or broken. The log messages of the node name the cause."

      - alert: HermodSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(hermod_log_fsync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One of 100 disk writes on node {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          description: "Publishers wait for these writes before they get an acknowledgement. The disk is too slow, or shared with other programs."

      - alert: HermodQueueFillsUp
        expr: min(hermod_queue_full_in_seconds)
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "The queue of a session will be full in {{ $value | humanizeDuration }}, and then drops messages"
          description: "`hermod status` says what to do, and `hermod top` names the client."

      - alert: HermodAcknowledgedMessagesDropped
        expr: sum(increase(hermod_messages_dropped_total{cause=~"queue_full|queue_full_oldest|queue_full_newest|stream_retention|stream_skipped|stream_refused|bridge_left_out|route_lost"}[5m])) > 0 or sum(clamp_min(delta(hermod_stream_group_lost_messages[5m]), 0)) > 0
        labels: { severity: warning }
        annotations:
          summary: "Full queues, streams, bridges or a recovery drop messages that their publishers take for delivered"
          description: "`hermod status` says what to do, and the page Dropped of the dashboard names the clients."

      - alert: HermodStreamGroupBehind
        expr: max(hermod_stream_groups_at_risk) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A stream is about to remove messages that a group has not read"
          description: "`hermod status` names the group. Start more workers, or keep more with `hermod stream change`."

      - alert: HermodStandbyRegionBehind
        expr: min by (region) (hermod_region_lag_seconds) > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The standby region {{ $labels.region }} lacks the latest data"
          description: "A promotion would lose more than 30 s. Check its nodes and the network; `hermod region` shows the lag."

      - alert: HermodMessagesDropped
        expr: sum by (instance, cause) (rate(hermod_messages_dropped_total[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} drops {{ $value | humanize }} messages per second: {{ $labels.cause }}"
          description: "The page Dropped of the dashboard names the clients that lose messages."

      - alert: HermodLoginsRefused
        expr: sum by (instance, cause) (rate(hermod_connects_refused_total{cause!="use_another_server"}[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} refuses {{ $value | humanize }} clients per second: {{ $labels.cause }}"
          description: "`hermod events --kind refused` names the clients."

      - alert: HermodFilesRunOut
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) hermod_ready
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} will soon refuse connections"
          description: "The node has opened more than 90 % of the files that it may open. Raise LimitNOFILE, or add a node."

      - alert: HermodStrangersOnClusterPort
        # These causes are expected after a restart, or when a new node reuses a lost node's address.
        expr: sum by (instance, cause) (rate(hermod_cluster_refused_total{cause!~"itself|another_node|older_run|superseded"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} refuses another node: {{ $labels.cause }}"
          description: "The other node has another secret, another cluster name (env) or an old certificate, or a stranger tries the port."
