# Example alert rules for a cold chain, on the job in prometheus.yml. Adjust the field, the range and the times.
# `without (instance)` makes one alert of the values from several nodes, which continues when a node fails.
groups:
  - name: cold-chain
    rules:
      # A silent probe keeps its last value, so this alert lasts until the probe reports a good one.
      - alert: ColdChainTooWarm
        expr: max without (instance) (menzil_series_value{field="celsius"}) > 8
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic }} has been above 8 °C for 5 minutes, and last reported {{ $value }} °C."
          action: Check the door and the cooling, and move the goods if it does not recover.

      - alert: ColdChainTooCold
        expr: min without (instance) (menzil_series_value{field="celsius"}) < 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic }} has been below 2 °C for 5 minutes, and last reported {{ $value }} °C."
          action: Check the thermostat, and move the goods before they freeze.

      # A series outlives its probe. Exclude a retired one here, as in topic!="cold/van-7/temp".
      - alert: ColdChainProbeSilent
        expr: time() - max without (instance) (menzil_series_received_timestamp_seconds{field="celsius"}) > 600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} has sent no temperature for {{ $value | humanizeDuration }}."
          action: Check the probe's power and network. Its last value may no longer be true.

      - alert: ColdChainNoData
        expr: absent(menzil_series_value{field="celsius"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus gets no temperatures, so the other alerts of the cold chain cannot fire.
          action: Read the error of the job menzil-series on Prometheus's Targets page, and check that the rule has series = true.
