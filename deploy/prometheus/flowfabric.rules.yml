# Alerts on FlowFabric's metrics, for `rule_files` of Prometheus. The times and shares suit most; change them to yours.
# What a store holds is the same in every process that reads it: it is aggregated by `max` first.
# They are for one store. With several, copy them for each and add its `job` to every metric.
groups:
  - name: flowfabric
    rules:
      - alert: FlowFabricGone
        expr: absent(ff_store_up)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No FlowFabric server or worker answers Prometheus.

      - alert: FlowFabricStoreUnreachable
        expr: ff_store_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not reach its store."

      - alert: FlowFabricStoreRefusesChanges
        expr: ff_store_writable == 0 and ff_store_up == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The store of {{ $labels.instance }} refuses every change.
          description: Its disk or memory is full, or it is read-only. `/readyz` says which.

      - alert: FlowFabricNoWorkers
        expr: >-
          sum(max by (state, lane, kind) (ff_executions{state="waiting"})) > 0
          unless sum(max by (namespace) (ff_workers{state="alive"})) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} runs wait, and no worker is alive."

      - alert: FlowFabricWorkWaits
        expr: time() - min by (lane, kind) (ff_executions_oldest_timestamp_seconds{state="waiting"}) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.kind }} in queue {{ $labels.lane }} has waited for {{ $value | humanizeDuration }}."
          description: "`flowfabric describe ID` says why a run does not start and what would let it."

      - alert: FlowFabricHandlersStuck
        expr: max by (namespace) (ff_worker_stuck_handlers) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tasks were told to stop and run on."
          description: "`flowfabric workers list` shows where; the worker's log names each of them and its line."

      - alert: FlowFabricAttemptsFail
        expr: >-
          sum by (lane) (rate(ff_attempt_outcome_total{outcome=~"error|timeout|retry"}[15m]))
          / sum by (lane) (rate(ff_attempt_outcome_total[15m])) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts in queue {{ $labels.lane }} fail."

      - alert: FlowFabricTimersStopped
        expr: time() - max(ff_timer_last_look_timestamp_seconds) > 120
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No process runs the store's timers.
          description: Delays, retries, timeouts and lost leases wait for them. One server or worker needs its engine on.

      - alert: FlowFabricTimersLate
        expr: histogram_quantile(0.95, sum by (le, scanner) (rate(ff_timer_lateness_seconds_bucket[10m]))) > 30
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Timers of the kind {{ $labels.scanner }} are {{ $value | humanizeDuration }} late."

      - alert: FlowFabricLeasesNotRenewed
        # Renewals also fail after each cancel and timeout, so their errors say little.
        expr: >-
          sum(rate(ff_attempt_outcome_total{outcome="lost"}[10m])) / sum(rate(ff_attempt_outcome_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts lose their lease: work is done twice."

      - alert: FlowFabricNoRoom
        expr: sum by (instance, pool) (rate(ff_no_room_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses calls for lack of room: {{ $labels.pool }}."

      - alert: FlowFabricServerErrors
        expr: >-
          sum by (instance) (rate(ff_http_requests_total{status=~"5.."}[5m]))
          / sum by (instance) (rate(ff_http_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of its requests with an error."
