# What every one of them means and what to do: docs/operating.md. alerts.test.yml fires each and shows it silent.
groups:
  - name: gvm-stream
    rules:
      - alert: GvmNoProgress
        expr: time() - gvm_last_progress_timestamp_seconds{role="allocator"} > 600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No progress for {{ $value | humanizeDuration }}
          runbook_url: docs/operating.md#gvmnoprogress

      - alert: GvmProcessDown
        # It was last seen at work, and its target is down. Or its target has vanished, as that of a container does,
        # and no process of its role has appeared since. Or it is a new target that has not come up in 15 minutes.
        expr: |
          last_over_time(gvm_process_ended[1d]) == 0 and on (job, instance) up == 0
          or (
            last_over_time(gvm_process_ended[1d]) == 0 unless on (job, instance) up
            unless on (job, instance) (
              max_over_time(timestamp(gvm_process_ended)[1d:1m])
                < on (job, run, role) group_left ()
              max by (job, run, role) (min_over_time(timestamp(gvm_process_ended)[1d:1m]))
            )
          )
          or (
            up{job="gvm-stream"} == 0 and up offset 15m
            unless up offset 1d unless on (job, instance) last_over_time(gvm_process_ended[1d])
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The process at {{ $labels.instance }} does not answer
          runbook_url: docs/operating.md#gvmprocessdown

      - alert: GvmProducerDown
        expr: gvm_producers < max_over_time(gvm_producers[30m]) unless gvm_producers_missing == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Fewer producers than there were in the last 30 minutes; {{ $value }} are left
          runbook_url: docs/operating.md#gvmproducerdown

      - alert: GvmLagAtBound
        # Not while a run starts, after its end, or if it is on-policy by choice.
        expr: |
          sum by (run) (increase(gvm_rollouts_at_max_lag_total[30m]))
            / sum by (run) (increase(gvm_lag_batches_count[30m])) > 0.9
          and on (run) avg by (run) (rate(gvm_producer_wait_seconds_total{reason="work"}[30m])) > 0.2
          and on (run) (gvm_lag_batches_count and gvm_lag_batches_count offset 15m > 0)
          unless on (run) gvm_lag_batches_sum == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the data is as old as it may be, and producers wait for the learner'
          runbook_url: docs/operating.md#gvmlagatbound

      - alert: GvmLogprobMismatch
        expr: gvm_logprob_mismatch > 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Log-probs of learner and engines differ by {{ $value | printf "%.2g" }} nats, from lag or a faulty engine
          runbook_url: docs/operating.md#gvmlogprobmismatch

      - alert: GvmEngineQuarantined
        expr: gvm_engine_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: The engine at {{ $labels.instance }} does not give the learner's log-probs; it takes no work
          runbook_url: docs/operating.md#gvmenginequarantined

      - alert: GvmRewardDown
        expr: max by (run) (gvm_reward_down) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The run waits for its reward, and fails after verifier.outage_s
          runbook_url: docs/operating.md#gvmrewarddown

      - alert: GvmUnscorableSurge
        expr: |
          sum by (run) (increase(gvm_verdicts_total{verdict="unscorable"}[30m]))
            / sum by (run) (increase(gvm_verdicts_total[30m])) > 0.05
          and sum by (run) (increase(gvm_verdicts_total{verdict="unscorable"}[30m])) >= 3
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the responses get no verdict'
          runbook_url: docs/operating.md#gvmunscorablesurge

      - alert: GvmLedgerNotConserved
        expr: gvm_ledger_conserved == 0
        labels: {severity: critical}
        annotations:
          summary: Attempts are lost or counted twice
          runbook_url: docs/operating.md#gvmledgernotconserved

      - alert: GvmNotFinite
        expr: sum by (run) (increase(gvm_learner_skips_total{cause="not_finite"}[30m])) > 0
        labels: {severity: critical}
        annotations:
          summary: A loss or a gradient was not a finite number; its batch was skipped
          runbook_url: docs/operating.md#gvmnotfinite

      - alert: GvmLearningRateTooHigh
        expr: gvm_learning_rate_too_high == 1
        labels: {severity: warning}
        annotations:
          summary: The learning rate moves the policy too far, in one update or over the lag of its rollouts
          runbook_url: docs/operating.md#gvmlearningratetoohigh

      - alert: GvmModelGotWorse
        expr: gvm_heldout_fallen == 1
        labels: {severity: critical}
        annotations:
          summary: The last held-out evaluation is worse than the first, beyond its interval
          runbook_url: docs/operating.md#gvmmodelgotworse

      - alert: GvmDiskFull
        # Checkpoints are no trend: the slowest ten minutes of the last hour give the pace.
        expr: |
          gvm_disk_free_bytes < 5e9
          or gvm_disk_free_bytes < ignoring (role) group_left () gvm_disk_needed_bytes
          or (
            gvm_disk_free_bytes < -4 * 3600 * max_over_time(deriv(gvm_disk_free_bytes[10m])[1h:5m])
            and gvm_disk_free_bytes offset 1h
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The disk of the {{ $labels.role }} is running out of space
          runbook_url: docs/operating.md#gvmdiskfull

      - alert: GvmHardPromptsStarved
        # The share of the rollouts that hard prompts get, over their share of the prompts.
        # Rollouts count as those of a hard prompt only from its next group on. So the first two epochs are left out,
        # and so are prompts that have turned out hard within the two hours.
        expr: |
          (
            sum by (run) (increase(gvm_visit_rollouts_total{acceptance="0-0.1"}[2h]))
              / sum by (run) (increase(gvm_visit_rollouts_total[2h]))
          ) / (
            sum by (run) (min_over_time(gvm_prompts{acceptance="0-0.1"}[2h])) / sum by (run) (gvm_prompts)
          ) < 0.1
          and sum by (run) (gvm_visits_total) > 2 * sum by (run) (gvm_prompts)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Hard prompts get {{ $value | humanizePercentage }} of their share of the rollouts
          runbook_url: docs/operating.md#gvmhardpromptsstarved
