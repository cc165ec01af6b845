# promtool test rules alerts.test.yml: every alert fires on its fault and is silent on a healthy run.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy run of three hours, as it starts and as it goes on
    interval: 1m
    input_series:
      - series: gvm_last_progress_timestamp_seconds{role="allocator", run="a"}
        values: 0+60x180
      - series: up{job="gvm-stream", instance="producer:9400"}
        values: 1x180
      - series: gvm_producers{run="a"}
        values: 0 4x180
      - series: gvm_rollouts_at_max_lag_total{run="a"}
        values: 0+95x180
      - series: gvm_lag_batches_count{run="a"}
        values: 0+100x180
      - series: gvm_producer_wait_seconds_total{reason="work", instance="p0", run="a"}
        values: 0+3x180
      - series: gvm_logprob_mismatch{run="a"}
        values: NaN NaN 0.004x180
      - series: gvm_engine_quarantined{instance="p0", run="a"}
        values: 0x180
      - series: gvm_verdicts_total{verdict="right", run="a"}
        values: 0+500x180
      - series: gvm_verdicts_total{verdict="wrong", run="a"}
        values: 0+480x180
      - series: gvm_verdicts_total{verdict="unscorable", run="a"}
        values: 0+20x180
      - series: gvm_reward_down{instance="p0", run="a"}
        values: 0x180
      - series: gvm_ledger_conserved{run="a"}
        values: 1x180
      - series: gvm_learner_skips_total{cause="not_finite", run="a"}
        values: 0x180
      - series: gvm_learner_skips_total{cause="no_signal", run="a"}
        values: 0+1x180
      - series: gvm_disk_free_bytes{role="allocator", run="a"}
        values: 900000000000-10000000x180
      - series: gvm_visit_rollouts_total{acceptance="0-0.1", run="a"}
        values: 0+50x180
      - series: gvm_visit_rollouts_total{acceptance="0.3-0.7", run="a"}
        values: 0+200x180
      - series: gvm_visits_total{acceptance="0.3-0.7", run="a"}
        values: 0+25x180
      - series: gvm_prompts{acceptance="0-0.1", run="a"}
        values: 400x180
      - series: gvm_prompts{acceptance="0.3-0.7", run="a"}
        values: 600x180
      - series: gvm_learning_rate_too_high{run="a"}
        values: 0x180
      - series: gvm_heldout_fallen{run="a"}
        values: 0x180
    alert_rule_test:
      - {alertname: GvmNoProgress, eval_time: 3h}
      - {alertname: GvmRewardDown, eval_time: 3h}
      - {alertname: GvmProcessDown, eval_time: 3h}
      - {alertname: GvmProducerDown, eval_time: 3h}
      - {alertname: GvmLagAtBound, eval_time: 3h}
      - {alertname: GvmLogprobMismatch, eval_time: 3h}
      - {alertname: GvmEngineQuarantined, eval_time: 3h}
      - {alertname: GvmUnscorableSurge, eval_time: 3h}
      - {alertname: GvmLedgerNotConserved, eval_time: 3h}
      - {alertname: GvmNotFinite, eval_time: 3h}
      - {alertname: GvmLearningRateTooHigh, eval_time: 3h}
      - {alertname: GvmModelGotWorse, eval_time: 3h}
      - {alertname: GvmDiskFull, eval_time: 3h}
      - {alertname: GvmHardPromptsStarved, eval_time: 3h}
      - {alertname: GvmHardPromptsStarved, eval_time: 2m}
      - {alertname: GvmLogprobMismatch, eval_time: 2m}
      - {alertname: GvmProducerDown, eval_time: 2m}

  - name: the rollouts stop
    interval: 1m
    input_series:
      - series: gvm_last_progress_timestamp_seconds{role="allocator", run="a"}
        values: 0 60 120x30
      - series: gvm_last_progress_timestamp_seconds{role="learner", run="a"}
        values: 0x30
    alert_rule_test:
      - alertname: GvmNoProgress
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, role: allocator, run: a}
            exp_annotations:
              summary: No progress for 18m 0s
              runbook_url: docs/operating.md#gvmnoprogress

  - name: a process is gone
    interval: 1m
    input_series:
      - series: up{job="gvm-stream", instance="producer-1:9400"}
        values: 1 1 0x20
      - series: gvm_process_ended{job="gvm-stream", instance="producer-1:9400"}
        values: 0 0 stale
    alert_rule_test:
      - alertname: GvmProcessDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: gvm-stream, instance: "producer-1:9400"}
            exp_annotations:
              summary: The process at producer-1:9400 does not answer
              runbook_url: docs/operating.md#gvmprocessdown

  - name: the container of an allocator vanishes with its target, in a job of another name, and is replaced later
    interval: 1m
    input_series:
      - series: up{job="pods", instance="10.0.0.2:9400", run="a"}
        values: 1x5 stale
      - series: gvm_process_ended{job="pods", instance="10.0.0.2:9400", run="a", role="allocator"}
        values: 0x5 stale
      - series: up{job="pods", instance="10.0.0.3:9400", run="b"}
        values: _x8 1x60
      - series: gvm_process_ended{job="pods", instance="10.0.0.3:9400", run="b", role="allocator"}
        values: _x8 0x60
      - series: up{job="pods", instance="10.0.0.4:9400", run="a"}
        values: _x20 1x10 stale
      - series: gvm_process_ended{job="pods", instance="10.0.0.4:9400", run="a", role="allocator"}
        values: _x20 0x9 1 stale
      - series: up{job="pods", instance="foreign:80"}
        values: 1x5 0x60
    alert_rule_test:
      - alertname: GvmProcessDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, instance: "10.0.0.2:9400", run: a, role: allocator}
            exp_annotations:
              summary: The process at 10.0.0.2:9400 does not answer
              runbook_url: docs/operating.md#gvmprocessdown
      - {alertname: GvmProcessDown, eval_time: 23m}
      - {alertname: GvmProcessDown, eval_time: 50m} # after the end of the run

  - name: the container of a producer vanishes beside one that has joined after it
    interval: 1m
    input_series:
      - series: up{job="gvm-stream", instance="p0", run="a"}
        values: 1x10 stale
      - series: gvm_process_ended{job="gvm-stream", instance="p0", run="a", role="producer"}
        values: 0x10 stale
      - series: up{job="gvm-stream", instance="p1", run="a"}
        values: _x3 1x30
      - series: gvm_process_ended{job="gvm-stream", instance="p1", run="a", role="producer"}
        values: _x3 0x30
    alert_rule_test:
      - alertname: GvmProcessDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: gvm-stream, instance: p0, run: a, role: producer}
            exp_annotations:
              summary: The process at p0 does not answer
              runbook_url: docs/operating.md#gvmprocessdown

  - name: one of four producers is lost
    interval: 1m
    input_series:
      - series: gvm_producers{run="a"}
        values: 4x10 3x20
      - series: gvm_producers_missing{run="a"}
        values: 0x10 1x20
    alert_rule_test:
      - alertname: GvmProducerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: Fewer producers than there were in the last 30 minutes; 3 are left
              runbook_url: docs/operating.md#gvmproducerdown

  - name: producers wait for a learner that is too slow
    interval: 1m
    input_series:
      - series: gvm_rollouts_at_max_lag_total{run="a"}
        values: 0+100x60
      - series: gvm_lag_batches_count{run="a"}
        values: 0+100x60
      - series: gvm_producer_wait_seconds_total{reason="work", instance="p0", run="a"}
        values: 0+30x60
      - series: gvm_producer_wait_seconds_total{reason="work", instance="p1", run="a"}
        values: 0+24x60
    alert_rule_test:
      - alertname: GvmLagAtBound
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: 100% of the data is as old as it may be, and producers wait for the learner
              runbook_url: docs/operating.md#gvmlagatbound

  - name: an engine samples with other weights than it says
    interval: 1m
    input_series:
      - series: gvm_logprob_mismatch{run="a"}
        values: 0.004x5 0.4x20
    alert_rule_test:
      - alertname: GvmLogprobMismatch
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: Log-probs of learner and engines differ by 0.4 nats, from lag or a faulty engine
              runbook_url: docs/operating.md#gvmlogprobmismatch

  - name: an engine computes with wrong weights
    interval: 1m
    input_series:
      - series: gvm_engine_quarantined{instance="p0", run="a"}
        values: 0x5 1x20
      - series: gvm_engine_quarantined{instance="p1", run="a"}
        values: 0x25
    alert_rule_test:
      - alertname: GvmEngineQuarantined
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: p0, run: a}
            exp_annotations:
              summary: The engine at p0 does not give the learner's log-probs; it takes no work
              runbook_url: docs/operating.md#gvmenginequarantined

  - name: the verifier fails for a tenth of the responses
    interval: 1m
    input_series:
      - series: gvm_verdicts_total{verdict="right", instance="p0", run="a"}
        values: 0+45x30
      - series: gvm_verdicts_total{verdict="wrong", instance="p1", run="a"}
        values: 0+45x30
      - series: gvm_verdicts_total{verdict="unscorable", instance="p1", run="a"}
        values: 0+10x30
    alert_rule_test:
      - alertname: GvmUnscorableSurge
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: 10% of the responses get no verdict
              runbook_url: docs/operating.md#gvmunscorablesurge

  - name: the ledger loses an attempt
    interval: 1m
    input_series:
      - series: gvm_ledger_conserved{run="a"}
        values: 1x5 0x5
    alert_rule_test:
      - alertname: GvmLedgerNotConserved
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: Attempts are lost or counted twice
              runbook_url: docs/operating.md#gvmledgernotconserved

  - name: one batch has a loss that is not a number
    interval: 1m
    input_series:
      - series: gvm_learner_skips_total{cause="not_finite", run="a"}
        values: 0x10 1x30
    alert_rule_test:
      - alertname: GvmNotFinite
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: A loss or a gradient was not a finite number; its batch was skipped
              runbook_url: docs/operating.md#gvmnotfinite

  - name: a learning rate that is too high harms the model, which recovers later
    interval: 1m
    input_series:
      - series: gvm_learning_rate_too_high{run="a"}
        values: 0x2 1x30
      - series: gvm_heldout_fallen{run="a"}
        values: 0x10 1x10 0x10
    alert_rule_test:
      - alertname: GvmLearningRateTooHigh
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: The learning rate moves the policy too far, in one update or over the lag of its rollouts
              runbook_url: docs/operating.md#gvmlearningratetoohigh
      - {alertname: GvmModelGotWorse, eval_time: 4m}
      - alertname: GvmModelGotWorse
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: The last held-out evaluation is worse than the first, beyond its interval
              runbook_url: docs/operating.md#gvmmodelgotworse
      - {alertname: GvmModelGotWorse, eval_time: 30m}

  - name: a disk that is full in two hours, and one that is full now
    interval: 1m
    input_series:
      - series: gvm_disk_free_bytes{role="learner", run="a"}
        values: 240000000000-1000000000x90
      - series: gvm_disk_free_bytes{role="producer", run="a"}
        values: 1000000000x90
      - series: gvm_disk_free_bytes{role="allocator", run="a"}
        values: _x77 NaN NaN NaN NaN
    alert_rule_test:
      - alertname: GvmDiskFull
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: critical, role: learner, run: a}
            exp_annotations:
              summary: The disk of the learner is running out of space
              runbook_url: docs/operating.md#gvmdiskfull
          - exp_labels: {severity: critical, role: producer, run: a}
            exp_annotations:
              summary: The disk of the producer is running out of space
              runbook_url: docs/operating.md#gvmdiskfull

  - name: hard prompts are two fifths of all and get a hundredth of the rollouts
    interval: 1m
    input_series:
      - series: gvm_visit_rollouts_total{acceptance="0-0.1", run="a"}
        values: 0+1x180
      - series: gvm_visit_rollouts_total{acceptance="0.3-0.7", run="a"}
        values: 0+99x180
      - series: gvm_visits_total{acceptance="0.3-0.7", run="a"}
        values: 0+25x180
      - series: gvm_prompts{acceptance="0-0.1", run="a"}
        values: 400x180
      - series: gvm_prompts{acceptance="0.3-0.7", run="a"}
        values: 600x180
    alert_rule_test:
      - alertname: GvmHardPromptsStarved
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: Hard prompts get 2.5% of their share of the rollouts
              runbook_url: docs/operating.md#gvmhardpromptsstarved

  - name: the reward of one producer is down for ten minutes
    interval: 1m
    input_series:
      - series: gvm_reward_down{instance="p0", run="a"}
        values: 0x4 1x9 0x9
      - series: gvm_reward_down{instance="p1", run="a"}
        values: 0x24
    alert_rule_test:
      - alertname: GvmRewardDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: The run waits for its reward, and fails after verifier.outage_s
              runbook_url: docs/operating.md#gvmrewarddown
      - {alertname: GvmRewardDown, eval_time: 16m}

  - name: a process never comes up
    interval: 1m
    input_series:
      - series: up{job="gvm-stream", instance="producer-1:9400"}
        values: 0x20
    alert_rule_test:
      - alertname: GvmProcessDown
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: gvm-stream, instance: "producer-1:9400"}
            exp_annotations:
              summary: The process at producer-1:9400 does not answer
              runbook_url: docs/operating.md#gvmprocessdown

  # In the following, no alert is ever pending.
  - name: a producer starts late, leaves cleanly, and its target stays
    interval: 1m
    input_series:
      - series: up{job="gvm-stream", instance="producer-1:9400"}
        values: 0 0 0 1 1 1 0x1500
      - series: gvm_process_ended{job="gvm-stream", instance="producer-1:9400"}
        values: _ _ _ 0 0 1 stale
      - series: gvm_producers{run="a"}
        values: 1 1 1 2 2 1x60
      - series: gvm_producers_missing{run="a"}
        values: 0x65
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2d])', eval_time: 25h, exp_samples: []}

  - name: a long first epoch finds hard prompts
    interval: 1m
    input_series:
      - series: gvm_visits_total{acceptance="0.3-0.7", run="a"}
        values: 0+5x180
      - series: gvm_visit_rollouts_total{acceptance="0-0.1", run="a"}
        values: 0x180
      - series: gvm_visit_rollouts_total{acceptance="0.3-0.7", run="a"}
        values: 0+99x180
      - series: gvm_prompts{acceptance="0-0.1", run="a"}
        values: 0+1x180
      - series: gvm_prompts{acceptance="0.3-0.7", run="a"}
        values: 1000x180
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2d])', eval_time: 3h, exp_samples: []}

  - name: prompts turn out hard in a later epoch
    interval: 1m
    input_series:
      - series: gvm_visits_total{acceptance="0.3-0.7", run="a"}
        values: 0+99x180
      - series: gvm_visit_rollouts_total{acceptance="0-0.1", run="a"}
        values: 0x180
      - series: gvm_visit_rollouts_total{acceptance="0.3-0.7", run="a"}
        values: 0+99x180
      - series: gvm_prompts{acceptance="0-0.1", run="a"}
        values: 0x170 50x9
      - series: gvm_prompts{acceptance="0.3-0.7", run="a"}
        values: 1000x180
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2d])', eval_time: 3h, exp_samples: []}

  - name: the first checkpoint is written
    interval: 1m
    input_series:
      - series: gvm_disk_free_bytes{role="learner", run="a"}
        values: 500000000000x2 480000000000x60
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2d])', eval_time: 1h, exp_samples: []}

  - name: producers wait in a short run, and in one that is on-policy
    interval: 1m
    input_series:
      - series: gvm_rollouts_at_max_lag_total{run="a"}
        values: 0+100x10 stale
      - series: gvm_lag_batches_count{run="a"}
        values: 0+100x10 stale
      - series: gvm_lag_batches_sum{run="a"}
        values: 0+100x10 stale
      - series: gvm_producer_wait_seconds_total{reason="work", run="a"}
        values: 0+30x10 stale
      - series: gvm_rollouts_at_max_lag_total{run="b"}
        values: 0+100x60
      - series: gvm_lag_batches_count{run="b"}
        values: 0+100x60
      - series: gvm_lag_batches_sum{run="b"}
        values: 0x60
      - series: gvm_producer_wait_seconds_total{reason="work", run="b"}
        values: 0+30x60
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2d])', eval_time: 1h, exp_samples: []}
