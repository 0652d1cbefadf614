# Alert rules for Prometheus; docs/monitoring.md explains them. The numbers are starting points.
# Those that name a queue or an exchange need the second job of prometheus.yml.
groups:
  - name: menzil-routing
    rules:
      # MQTT is left out: a topic without subscribers is nothing wrong.
      - alert: MenzilSilentLoss
        expr: |
          increase(rabbitmq_global_messages_unroutable_dropped_total{protocol="amqp091"}[2m])
            + increase(rabbitmq_global_messages_unroutable_returned_total{protocol="amqp091"}[2m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Publishes on {{ $labels.instance }} are confirmed and reach no queue.
          action: Find the exchange by menzil_exchange_unroutable_total, give it an alternate, mend the key, replay.

      - alert: MenzilTopologyChurn
        expr: |
          rate(rabbitmq_queues_created_total[1m]) + rate(rabbitmq_queues_deleted_total[1m]) > 50
            or rate(rabbitmq_channels_opened_total[1m]) > 200
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queues or channels on {{ $labels.instance }} come and go {{ $value | humanize }} times a second.
          action: Look at menzil_declare_seconds. Let clients reconnect with jitter and keep named queues.

      - alert: MenzilQueueGrows
        expr: deriv(menzil_queue_backlog_messages[5m]) > 10 and menzil_queue_backlog_messages > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} in {{ $labels.vhost }} grows by {{ $value | humanize }} messages a second.
          action: Start its consumer, limit its length, or remove the wide binding that feeds it.

      - alert: MenzilPartialRouting
        expr: increase(menzil_queue_nacks_total[2m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} in {{ $labels.vhost }} refuses messages ({{ $labels.reason }}).
          action: Each retry is a duplicate in the other queues. Use drop-head, atomic-routing or deduplication.

      - record: menzil:hash_queue_entered:rate1m
        expr: menzil_hash_binding_info * on(instance, job, vhost, queue) group_left() rate(menzil_queue_entered_total[1m])

      - alert: MenzilHotQueue
        expr: |
          (menzil:hash_queue_entered:rate1m > 10)
            > ignoring(queue) group_left() 3 * quantile without(queue) (0.5, menzil:hash_queue_entered:rate1m)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} gets over three times the median of exchange {{ $labels.exchange }}.
          action: Hash by a finer key, or split the hot one. More queues do not help.

      - alert: MenzilRoutingCpu
        expr: |
          rate(menzil_exchange_routing_seconds_total[1m]) > 0.25
            or rate(menzil_exchange_bindings_visited_total[1m]) / (rate(menzil_exchange_routing_walks_total[1m]) > 1) > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Exchange {{ $labels.exchange }} in {{ $labels.vhost }} takes a quarter of a core, or 1000 steps a message.
          action: Merge patterns with many wildcards, and bindings that match the same headers.

  - name: menzil-resources
    rules:
      - alert: MenzilWatermarkNear
        expr: menzil_watermark_near == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Memory or disk run short on {{ $labels.instance }}; publishers whose queues grow are slowed.
          action: Drain or purge the longest queues.

      - alert: MenzilPublishersBlocked
        expr: menzil_alarm == 1
        labels: {severity: critical}
        annotations:
          summary: All publishers on {{ $labels.instance }} are blocked ({{ $labels.alarm }}).
          action: Drain or purge the longest queues, free some space, or move the watermark.
