# Alert rules for Prometheus; docs/guides/monitoring.md says how to install them. Adjust the thresholds to your load.
# Rules about single queues, exchanges, collections and links need the menzil-objects job in prometheus.yml.
groups:
  - name: menzil-availability
    rules:
      # Prometheus sets `up` itself. If you rename the job, change the name here too.
      - alert: MenzilDown
        expr: up{job="menzil"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} does not answer, so its state is unknown and its other alerts are silent.
          action: Start the server or repair the network. Its log says why it stopped.

      - alert: MenzilCollectionFailing
        expr: menzil_ingest_sink_failing{collection!=""} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Collection {{ $labels.collection }} in {{ $labels.vhost }} cannot be written.
          action: Repair the database; menzil documents list shows the error. Messages wait in the backlog, and are refused or dropped when it is full.

      - alert: MenzilLinkDown
        expr: menzil_link_up{type!=""} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Link {{ $labels.name }} in {{ $labels.vhost }} is failing or paused, and moves no messages.
          action: Run menzil doctor for the error. Correct or resume the link; deleting it can delete the messages that wait for it.

  - name: menzil-routing
    rules:
      # MQTT is excluded: a topic without subscribers is normal.
      - alert: MenzilSilentLoss
        expr: |
          increase(rabbitmq_global_messages_unroutable_dropped_total{protocol="amqp091"}[2m])
            + increase(rabbitmq_global_messages_unroutable_returned_total{protocol="amqp091"}[2m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Messages published on {{ $labels.instance }} are confirmed but reach no queue.
          action: Find the exchange with menzil_exchange_unroutable_total, capture its messages, bind every queue that needs them, then replay.

      - alert: MenzilTopologyChurn
        expr: |
          rate(rabbitmq_queues_created_total[1m]) + rate(rabbitmq_queues_deleted_total[1m]) > 50
            or rate(rabbitmq_channels_opened_total[1m]) > 200
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queues or channels on {{ $labels.instance }} are created or deleted {{ $value | humanize }} times a second.
          action: Check menzil_declare_seconds. Make clients reconnect with jitter and reuse named queues.

      - alert: MenzilQueueGrows
        expr: |
          deriv(menzil_queue_backlog_messages[5m]) > 10 and menzil_queue_backlog_messages > 10000
            unless menzil_stream_next_offset
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} in {{ $labels.vhost }} is growing by {{ $value | humanize }} messages a second.
          action: Start a consumer, or follow menzil doctor. A length limit drops the oldest messages unless overflow is reject-publish.

      # Exclude the queues in which messages are meant to wait, such as dead-letter queues: queue!~"dead.*".
      - alert: MenzilOldMessages
        expr: |
          menzil_queue_oldest_ready_seconds{queue!=""} > 3600
            or menzil_queue_oldest_unacknowledged_seconds{queue!=""} > 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A message has been in queue {{ $labels.queue }} in {{ $labels.vhost }} for {{ $value | humanizeDuration }}.
          action: Start or repair the queue's consumers, or follow menzil doctor. Purging the queue deletes its messages for good.

      - alert: MenzilPartialRouting
        expr: increase(menzil_queue_nacks_total[2m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} in {{ $labels.vhost }} is rejecting publishes ({{ $labels.reason }}).
          action: Each retry duplicates the message in its other queues. Add consumers, or publish to an exchange with atomic-routing.

      - record: menzil:hash_queue_entered:rate1m
        expr: menzil_hash_binding_info * on(instance, job, vhost, queue) group_left() rate(menzil_queue_entered_total[1m])

      - alert: MenzilHotQueue
        expr: |
          (menzil:hash_queue_entered:rate1m > 10)
            > ignoring(queue) group_left() 3 * quantile without(queue) (0.5, menzil:hash_queue_entered:rate1m)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} receives over three times the median rate of the queues bound to {{ $labels.exchange }}.
          action: Hash on a more specific key, or split the busiest key. Adding queues does not help.

      - alert: MenzilRoutingCpu
        expr: |
          rate(menzil_exchange_routing_seconds_total[1m]) > 0.25
            or rate(menzil_exchange_bindings_visited_total[1m]) / (rate(menzil_exchange_routing_walks_total[1m]) > 1) > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Exchange {{ $labels.exchange }} in {{ $labels.vhost }} uses over 25% of a core, or visits over 1000 bindings per message.
          action: Add simpler bindings, then remove those with many wildcards or shared headers. A message that matches no binding is dropped.

  - name: menzil-resources
    rules:
      - alert: MenzilWatermarkNear
        expr: menzil_watermark_near == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Memory or disk space is low on {{ $labels.instance }}; publishers to growing queues are throttled.
          action: Consume the longest queues. Purging them is faster, and deletes their messages.

      - alert: MenzilBacklogBlocked
        expr: menzil_backlogs_blocked + menzil_vhosts_blocked > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A backlog or the limit max-bytes blocks some publishers on {{ $labels.instance }}.
          action: Run menzil doctor, which names the cause. Consume its messages, add space, or raise the limit.

      - alert: MenzilPublishersBlocked
        expr: menzil_alarm == 1
        labels: {severity: critical}
        annotations:
          summary: All publishers on {{ $labels.instance }} are blocked ({{ $labels.alarm }}).
          action: Consume the longest queues, free memory or disk space outside the data directory, or adjust the watermark. Purging a queue deletes its messages.

  # Only servers with backup_url, and standbys, export these metrics.
  - name: menzil-backup
    rules:
      - alert: MenzilBackupBehind
        expr: menzil_backup_lag_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The backup of {{ $labels.instance }} lacks the changes of the last {{ $value | humanizeDuration }}.
          action: Run menzil doctor for the error, and repair the store or the network. The backup then continues by itself.

      - alert: MenzilStandbyBehind
        expr: menzil_standby_lag_seconds > 60 or menzil_standby_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Standby {{ $labels.instance }} is over a minute behind its backup, or cannot be promoted.
          action: Run menzil ctl standby_status there for the error. A new standby first downloads the whole backup.

  # Only the members of a cluster export these metrics. Scrape every node.
  - name: menzil-cluster
    rules:
      - alert: MenzilClusterNoQuorum
        expr: menzil_cluster_has_quorum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} has no quorum and refuses clients.
          action: Start the stopped nodes or repair the network. Run menzil ctl cluster_status.

      - alert: MenzilClusterNoLeader
        expr: menzil_cluster_groups_without_leader > 0 and menzil_cluster_has_quorum == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} reaches no leader of {{ $value }} groups.
          action: Start the nodes that menzil ctl cluster_status lists as offline.

      - alert: MenzilClusterNodeDown
        expr: count by(job, peer) (menzil_cluster_peer_reachable == 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is unreachable from {{ $value }} other nodes.
          action: Start it or repair the network. If it is lost for good, replace it.

      - alert: MenzilClusterUnderReplicated
        expr: max by(job) (menzil_cluster_groups_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A current replica is missing in {{ $value }} groups.
          action: Bring the offline replicas back. Stop no node on which check_if_node_is_quorum_critical fails.

      - alert: MenzilClusterFollowerLags
        expr: menzil_cluster_peer_replicas_behind > 0 and menzil_cluster_peer_reachable == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is running, but stays behind {{ $labels.instance }} in {{ $value }} groups.
          action: Check its disk, its alarms, and the network between the two.

      # One failover, whatever its number of groups, is one or two changes. A new virtual host also starts an election.
      - alert: MenzilClusterFrequentElections
        expr: changes(menzil_cluster_elections_total[10m]) > 4 and changes(menzil_cluster_groups[10m]) == 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} keeps starting elections, and each new leader disconnects clients.
          action: Look for packet loss, stalled disks and overloaded CPUs on the other nodes.

      - alert: MenzilClusterClockSkew
        expr: abs(menzil_cluster_peer_clock_offset_seconds) >= 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clocks of {{ $labels.peer }} and {{ $labels.instance }} differ by {{ $value | humanizeDuration }}.
          action: Synchronise the clocks, for example with NTP.
