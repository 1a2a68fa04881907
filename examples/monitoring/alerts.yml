# Alert rules for Prometheus. They need the feature `metrics-0_25` or `metrics-0_24` of `lock-runtime` and an exporter set up as in `examples/orders/src/metrics.rs`.
#
# A series is created by its first event, and `increase` only counts the events after that. Some rules therefore
# also look for a series that did not exist before (`unless … offset`).
groups:
  - name: distributed-lock
    rules:
      - alert: DistributedLockLost
        expr: |
          increase(distributed_lock_hold_duration_seconds_count{outcome="lost"}[5m]) > 0
          or (distributed_lock_hold_duration_seconds_count{outcome="lost"}
            unless distributed_lock_hold_duration_seconds_count{outcome="lost"} offset 5m)
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} lost {{ $labels.lock }} ({{ $labels.error_type }}) while working under the lock"
          action: "Find the event `lease lost` in the instance's log, and check what was written last. See `protecting_data` in the guide."

      # Change `le` if a ttl is shorter than 3 s: its renewals would always count as late.
      - alert: DistributedLockRenewedLate
        expr: increase(distributed_lock_renewal_margin_seconds_bucket{le="1"}[5m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} renewed {{ $labels.lock }} less than 1 s before it would have expired"
          action: "The server, the network or the CPU is overloaded. Look for the event `lease renewal is late`."

      - alert: DistributedLockWaitsGrow
        # Fires if the waiting calls grew by more than ten in ten minutes. `0 *` covers a series that did not exist yet.
        expr: |
          sum by (lock) (distributed_lock_acquire_pending) > 10 + (
            sum by (lock) (distributed_lock_acquire_pending offset 10m)
            or 0 * sum by (lock) (distributed_lock_acquire_pending))
        labels:
          severity: ticket
        annotations:
          summary: "more and more calls wait for {{ $labels.lock }}"
          action: "`distributed-lock list` shows who holds it, and since when."

      - alert: DistributedLockDeadLetters
        expr: max(distributed_lock_queue_jobs{state="dead"}) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} jobs are dead letters"
          action: "`distributed-lock queue` shows the reasons, and `distributed-lock queue retry` runs them again."

      # Only a running worker reports the queue. A process whose worker has stopped reports NaN, which `>= 0` drops.
      # Delete this rule if you have no jobs, or scale your workers to zero.
      - alert: DistributedLockNoWorker
        expr: absent(distributed_lock_queue_jobs{state="due"} >= 0)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "no worker has reported for five minutes, so no job runs"
          action: "`distributed-lock queue` shows what is waiting. Look for `has stopped` in the service's log."

      # One rule for each election, with the `name` of its request. Here it is the counting of `examples/orders`.
      - alert: DistributedLockNoLeader
        expr: |
          sum by (lock) (distributed_lock_hold_active{lock="counting"}) == 0
          or absent(distributed_lock_hold_active{lock="counting"})
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "no replica has led {{ $labels.lock }} for five minutes"
          action: "`distributed-lock show counting` shows whether something else holds the lock."

      # One rule for each lock that must be acquired at least once an hour. Here it is the stock-taking of `examples/orders`.
      - alert: DistributedLockNotAcquired
        expr: |
          sum by (lock) (increase(distributed_lock_acquire_duration_seconds_count{lock="stock-taking",outcome="acquired"}[1h])) == 0
            unless on (lock) (distributed_lock_acquire_duration_seconds_count{lock="stock-taking",outcome="acquired"}
              unless distributed_lock_acquire_duration_seconds_count{lock="stock-taking",outcome="acquired"} offset 1h)
          or absent_over_time(distributed_lock_acquire_duration_seconds_count{lock="stock-taking",outcome="acquired"}[1h])
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "nobody has acquired {{ $labels.lock }} for an hour"
          action: "Is the job scheduled? `distributed-lock show stock-taking` shows a holder that hangs."

      # `for` must be longer than your longest run. To tell schedules apart, give each a `name`.
      - alert: DistributedLockScheduleOverdue
        expr: max by (lock) (distributed_lock_schedule_overdue) > 0
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "a schedule of {{ $labels.lock }} has been due for an hour, and has not succeeded"
          action: "`distributed-lock schedules` shows its error, and `distributed-lock schedules retry KEY` runs it again."
