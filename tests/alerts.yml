# Tests for the alert rules in conf/monitoring/alerts.yml. Run them with `promtool test rules tests/alerts.yml`.
rule_files: [../conf/monitoring/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a store without a leader, and a replica that lags
    interval: 15s
    input_series:
      - { series: 'hermod_range_leader{store="dist", range="0", instance="a"}', values: "0x40" }
      - { series: 'hermod_range_leader{store="dist", range="0", instance="b"}', values: "0x40" }
      - { series: 'hermod_range_leader{store="inbox", range="0", instance="a"}', values: "1x40" }
      - { series: 'hermod_range_leader{store="inbox", range="0", instance="b"}', values: "0x40" }
      - { series: 'hermod_range_committed_index{store="inbox", range="0", instance="a"}', values: "50000x40" }
      - { series: 'hermod_range_applied_index{store="inbox", range="0", instance="a"}', values: "50000x40" }
      - { series: 'hermod_range_applied_index{store="inbox", range="0", instance="b"}', values: "100x40" }
    alert_rule_test:
      - eval_time: 5m
        alertname: HermodRangeWithoutLeader
        exp_alerts:
          - exp_labels: { severity: critical, store: dist, range: "0" }
            exp_annotations:
              summary: The store dist has no leader
              description: Too few of its replicas can be reached. `hermod status` names the nodes to start, or how to recover without them.
      - eval_time: 6m
        alertname: HermodReplicaLags
        exp_alerts:
          - exp_labels: { severity: warning, store: inbox, range: "0", instance: b }
            exp_annotations:
              summary: Node b is 49900 log entries behind the leader of the store inbox
              description: If another node fails, the store may lose its majority. Check the disk and the network of this node.

  - name: all nodes are down
    interval: 15s
    input_series:
      - { series: 'up{job="hermod", instance="a"}', values: "1x4 0x20" }
      - { series: 'up{job="hermod", instance="b"}', values: "1x4 0x20" }
      - { series: 'hermod_ready{instance="a"}', values: "1x4 stale" }
      - { series: 'hermod_ready{instance="b"}', values: "1x4 stale" }
    alert_rule_test:
      - { eval_time: 1m, alertname: HermodNoNodeServes, exp_alerts: [] }
      - eval_time: 3m
        alertname: HermodNoNodeServes
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: &none
              summary: No node accepts clients
              description: All nodes are down, drained or not ready. Start the nodes. `hermod status` on any of them names the cause and the remedy.
      - eval_time: 3m
        alertname: HermodNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: hermod, instance: a }
            exp_annotations:
              summary: Node a does not answer
              description: Start the node, or run `hermod evict` on another node if it is gone for good.
          - exp_labels: { severity: warning, job: hermod, instance: b }
            exp_annotations:
              summary: Node b does not answer
              description: Start the node, or run `hermod evict` on another node if it is gone for good.

  - name: one of two nodes is drained on purpose, and later both can't serve clients
    interval: 15s
    input_series:
      - { series: 'up{job="hermod", instance="a"}', values: "1x80" }
      - { series: 'up{job="hermod", instance="b"}', values: "1x80" }
      - { series: 'hermod_ready{instance="a"}', values: "0x80" }
      - { series: 'hermod_ready{instance="b"}', values: "1x40 0x40" }
      - { series: 'hermod_drained{instance="a"}', values: "1x80" }
      - { series: 'hermod_drained{instance="b"}', values: "0x80" }
    alert_rule_test:
      - { eval_time: 10m, alertname: HermodNotReady, exp_alerts: [] }
      - { eval_time: 10m, alertname: HermodNoNodeServes, exp_alerts: [] }
      - eval_time: 15m
        alertname: HermodNotReady
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations:
              summary: Node b can't serve clients
              description: "`hermod status` on that node names the cause and the remedy."
      - eval_time: 15m
        alertname: HermodNoNodeServes
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: *none

  - name: a drained node is stopped, and another one fails after its maintenance
    interval: 15s
    input_series:
      - { series: 'up{job="hermod", instance="a"}', values: "1x40 0x400" }
      - { series: 'up{job="hermod", instance="b"}', values: "1x40 0x400" }
      - { series: 'hermod_drained{instance="a"}', values: "0x20 1x19 stale" }
      - { series: 'hermod_drained{instance="b"}', values: "1x20 0x19 stale" }
      - { series: 'hermod_ready{instance="c"}', values: "1x440" }
    alert_rule_test:
      - eval_time: 100m
        alertname: HermodNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: hermod, instance: b }
            exp_annotations:
              summary: Node b does not answer
              description: Start the node, or run `hermod evict` on another node if it is gone for good.

  - name: the majority of the stores is lost, as two nodes see it, and a third node is away
    interval: 15s
    input_series:
      - { series: 'hermod_problem{what="store inbox", remedy="Start b. If its data is lost, run `hermod recover`", instance="a"}', values: "2x40" }
      - { series: 'hermod_problem{what="store inbox", remedy="Start b. If its data is lost, run `hermod recover`", instance="d"}', values: "2x40" }
      - { series: 'hermod_problem{what="node c", remedy="Start the node", instance="a"}', values: "1x40" }
    alert_rule_test:
      - eval_time: 5m
        alertname: HermodClientsAffected
        exp_alerts:
          - exp_labels: { severity: critical, what: store inbox, remedy: "Start b. If its data is lost, run `hermod recover`" }
            exp_annotations:
              summary: Clients are affected by a problem of the store inbox
              description: Start b. If its data is lost, run `hermod recover`. `hermod status` names the cause.

  - name: a bridge is down, a disk is full, and a standby node redirects clients
    interval: 15s
    input_series:
      - { series: 'hermod_problem{what="bridges", remedy="Look", condition="bridge_down", instance="a"}', values: "1x80" }
      - { series: 'hermod_problem{what="disk", remedy="Free", condition="disk_refusing", instance="a"}', values: "2x80" }
      - { series: 'hermod_problem{what="node c", remedy="Start", condition="node_away", instance="a"}', values: "1x80" }
      - { series: 'hermod_problem{what="node c", remedy="Start", instance="old"}', values: "1x80" }
      - { series: 'hermod_ready{instance="b"}', values: "0x80" }
      - { series: 'hermod_drained{instance="b"}', values: "0x80" }
      - { series: 'hermod_condition{condition="standby", severity="planned", instance="b"}', values: "1x80" }
      - { series: 'hermod_connects_refused_total{cause="use_another_server", instance="b"}', values: "0+100x80" }
    alert_rule_test:
      - { eval_time: 18m, alertname: HermodNotReady, exp_alerts: [] }
      - { eval_time: 18m, alertname: HermodLoginsRefused, exp_alerts: [] }
      - { eval_time: 18m, alertname: HermodClientsAffected, exp_alerts: [] }
      - eval_time: 18m
        alertname: HermodNeedsAttention
        exp_alerts:
          - exp_labels: { severity: warning, what: bridges, remedy: Look, condition: bridge_down }
            exp_annotations:
              summary: "Problem of the bridges: bridge_down"
              description: Look. `hermod status` names the cause.

  - name: certificates end
    interval: 15s
    input_series:
      - { series: 'hermod_certificate_alarm{port="mqtt", instance="a"}', values: "1x40" }
      - { series: 'hermod_certificate_alarm{port="http", instance="a"}', values: "2x40" }
      - { series: 'hermod_certificate_alarm{port="mqtt", instance="b"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 5m
        alertname: HermodCertificateEnds
        exp_alerts:
          - exp_labels: { severity: warning, port: mqtt, instance: a }
            exp_annotations:
              summary: The certificate of mqtt on node a ends soon
              description: Replace the files of the certificate and its key. The node loads them without a restart.
      - eval_time: 5m
        alertname: HermodCertificateEnded
        exp_alerts:
          - exp_labels: { severity: critical, port: http, instance: a }
            exp_annotations:
              summary: The certificate of http on node a has ended
              description: New connections to this port fail. Replace the files of the certificate and its key.

  - name: a store was recovered
    interval: 15s
    input_series:
      - { series: 'hermod_range_recoveries{store="inbox", instance="a"}', values: "0x60 1x60" }
      - { series: 'hermod_range_recoveries{store="dist", instance="a"}', values: "1x120" }
    alert_rule_test:
      - { eval_time: 14m, alertname: HermodRecovered, exp_alerts: [] }
      - eval_time: 16m
        alertname: HermodRecovered
        exp_alerts:
          - exp_labels: { severity: warning, store: inbox, instance: a }
            exp_annotations:
              summary: Node a recovered the store inbox without its majority
              description: "`hermod recover --report` lists the losses that are possible."

  - name: a range was recovered again
    interval: 15s
    input_series:
      - { series: 'hermod_range_recoveries{store="inbox", instance="a"}', values: "1x120" }
      - { series: 'hermod_range_last_recovery_timestamp_seconds{store="inbox", instance="a"}', values: "5x60 900x60" }
    alert_rule_test:
      - { eval_time: 14m, alertname: HermodRecovered, exp_alerts: [] }
      - eval_time: 16m
        alertname: HermodRecovered
        exp_alerts:
          - exp_labels: { severity: warning, store: inbox, instance: a }
            exp_annotations:
              summary: Node a recovered the store inbox without its majority
              description: "`hermod recover --report` lists the losses that are possible."

  - name: messages expire before a group has read them
    interval: 15s
    input_series:
      - { series: 'hermod_stream_group_lost_messages{instance="a", stream="t", group="g"}', values: "5x20 6x40" }
    alert_rule_test:
      - { eval_time: 4m, alertname: HermodAcknowledgedMessagesDropped, exp_alerts: [] }
      - eval_time: 6m
        alertname: HermodAcknowledgedMessagesDropped
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: Full queues, streams, bridges or a recovery drop messages that their publishers take for delivered
              description: "`hermod status` says what to do, and the page Dropped of the dashboard names the clients."

  - name: a queue fills up and drops messages, and a new node has the address of a lost one
    interval: 15s
    input_series:
      - { series: 'hermod_queue_full_in_seconds{instance="a"}', values: "_x4 240x8" }
      - { series: 'hermod_messages_dropped_total{instance="a", cause="queue_full_oldest"}', values: "0x20 1x40" }
      - { series: 'hermod_cluster_refused_total{instance="a", cause="itself"}', values: "0+40x60" }
    alert_rule_test:
      - { eval_time: 1m, alertname: HermodQueueFillsUp, exp_alerts: [] }
      - eval_time: 2m
        alertname: HermodQueueFillsUp
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The queue of a session will be full in 4m 0s, and then drops messages
              description: "`hermod status` says what to do, and `hermod top` names the client."
      - { eval_time: 4m, alertname: HermodAcknowledgedMessagesDropped, exp_alerts: [] }
      - eval_time: 6m
        alertname: HermodAcknowledgedMessagesDropped
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: Full queues, streams, bridges or a recovery drop messages that their publishers take for delivered
              description: "`hermod status` says what to do, and the page Dropped of the dashboard names the clients."
      - { eval_time: 14m, alertname: HermodStrangersOnClusterPort, exp_alerts: [] }

  - name: a group falls behind its stream
    interval: 15s
    input_series:
      - { series: 'hermod_stream_groups_at_risk{instance="a"}', values: "0x8 1x20" }
    alert_rule_test:
      - { eval_time: 2m, alertname: HermodStreamGroupBehind, exp_alerts: [] }
      - eval_time: 4m
        alertname: HermodStreamGroupBehind
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: A stream is about to remove messages that a group has not read
              description: "`hermod status` names the group. Start more workers, or keep more with `hermod stream change`."

  - name: disks fill, break and become slow
    interval: 15s
    input_series:
      - { series: 'hermod_disk_alarm{instance="a"}', values: "1x80" }
      - { series: 'hermod_disk_alarm{instance="b"}', values: "2x80" }
      - { series: 'hermod_disk_writable{instance="c"}', values: "0x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="0.5", instance="a"}', values: "0x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="1", instance="a"}', values: "0+10x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="+Inf", instance="a"}', values: "0+10x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="0.5", instance="b"}', values: "0+10x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="1", instance="b"}', values: "0+10x80" }
      - { series: 'hermod_log_fsync_seconds_bucket{le="+Inf", instance="b"}', values: "0+10x80" }
    alert_rule_test:
      - eval_time: 10m
        alertname: HermodDiskFills
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The disk of node a is nearly full
              description: From diskRefusePercent on, the node stores no new messages. Free disk space, or delete sessions and retained messages.
      - eval_time: 10m
        alertname: HermodDiskRefuses
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations:
              summary: Node b stores no new messages
              description: Its disk is full or broken. The log messages of the node name the cause.
          - exp_labels: { severity: critical, instance: c }
            exp_annotations:
              summary: Node c stores no new messages
              description: Its disk is full or broken. The log messages of the node name the cause.
      - eval_time: 18m
        alertname: HermodSlowDisk
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: One of 100 disk writes on node a takes longer than 995ms
              description: Publishers wait for these writes before they get an acknowledgement. The disk is too slow, or shared with other programs.

  - name: clients lose messages and are refused, files run out, and a foreign node connects
    interval: 15s
    input_series:
      - { series: 'hermod_messages_dropped_total{cause="queue_full", instance="a"}', values: "0+30x80" }
      - { series: 'hermod_messages_dropped_total{cause="queue_full", instance="b"}', values: "0+1x80" }
      - { series: 'hermod_connects_refused_total{cause="password", instance="a"}', values: "0+45x80" }
      - { series: 'process_open_fds{instance="a"}', values: "950x80" }
      - { series: 'process_max_fds{instance="a"}', values: "1000x80" }
      - { series: 'hermod_ready{instance="a"}', values: "1x80" }
      - { series: 'process_open_fds{job="other", instance="a"}', values: "950x80" }
      - { series: 'process_max_fds{job="other", instance="a"}', values: "1000x80" }
      - { series: 'process_open_fds{instance="b"}', values: "850x80" }
      - { series: 'process_max_fds{instance="b"}', values: "1000x80" }
      - { series: 'hermod_cluster_refused_total{cause="secret", instance="a"}', values: "0+1x80" }
      - { series: 'hermod_cluster_refused_total{cause="secret", instance="b"}', values: "7x80" }
    alert_rule_test:
      - eval_time: 18m
        alertname: HermodMessagesDropped
        exp_alerts:
          - exp_labels: { severity: warning, cause: queue_full, instance: a }
            exp_annotations:
              summary: "Node a drops 2 messages per second: queue_full"
              description: The page Dropped of the dashboard names the clients that lose messages.
      - eval_time: 18m
        alertname: HermodLoginsRefused
        exp_alerts:
          - exp_labels: { severity: warning, cause: password, instance: a }
            exp_annotations:
              summary: "Node a refuses 3 clients per second: password"
              description: "`hermod events --kind refused` names the clients."
      - eval_time: 18m
        alertname: HermodFilesRunOut
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a will soon refuse connections
              description: The node has opened more than 90 % of the files that it may open. Raise LimitNOFILE, or add a node.
      - eval_time: 18m
        alertname: HermodStrangersOnClusterPort
        exp_alerts:
          - exp_labels: { severity: warning, cause: secret, instance: a }
            exp_annotations:
              summary: "Node a refuses another node: secret"
              description: The other node has another secret, another cluster name (env) or an old certificate, or a stranger tries the port.

  - name: a standby region that all nodes see behind
    interval: 15s
    input_series:
      - { series: 'hermod_region_lag_seconds{instance="a", region="west"}', values: 0+15x20 }
      - { series: 'hermod_region_lag_seconds{instance="a", region="north"}', values: 0+15x20 }
      - { series: 'hermod_region_lag_seconds{instance="b", region="north"}', values: 1x20 }
    alert_rule_test:
      - eval_time: 1m
        alertname: HermodStandbyRegionBehind
      - eval_time: 3m
        alertname: HermodStandbyRegionBehind
        exp_alerts:
          - exp_labels: { severity: warning, region: west }
            exp_annotations:
              summary: The standby region west lacks the latest data
              description: A promotion would lose more than 30 s. Check its nodes and the network; `hermod region` shows the lag.
