# promtool test rules prometheus-tests.yml
rule_files:
  - prometheus-rules.yml
evaluation_interval: 15s
tests:
  - name: all is well
    interval: 15s
    input_series:
      - series: 'up{job="comity", instance="a"}'
        values: '1x40'
      - series: 'comity_ready{instance="a"}'
        values: '1x40'
      - series: 'comity_served{keyspace="orders", instance="a"}'
        values: '0x40'
      - series: 'comity_served{keyspace="orders", instance="b"}'
        values: '1x40'
      - series: 'comity_disk_bytes{instance="a"}'
        values: '100x40'
      - series: 'comity_disk_free_bytes{instance="a"}'
        values: '50x40'
      - series: 'comity_certificate_ends_seconds{instance="a"}'
        values: '9000000x40'
      - series: 'comity_promise_holds{keyspace="orders", instance="a"}'
        values: '1x40'
      - series: 'comity_waiting_commands{keyspace="orders", instance="a"}'
        values: '100x40'
      - series: 'comity_waiting_commands_most{instance="a"}'
        values: '1000x40'
      - series: 'comity_resent_batches_total{instance="a"}'
        values: '0+1x40'
      - series: 'process_cpu_seconds_total{job="comity", instance="a"}'
        values: '0+7x40'
      - series: 'comity_processor_lacked_seconds_total{job="comity", instance="a"}'
        values: '0+1x40'
      - series: 'comity_hottest_key_share{instance="a"}'
        values: '0.9x40'
      - series: 'comity_journal_sync_seconds_bucket{instance="a", le="0.05"}'
        values: '0+1000x40'
      - series: 'comity_journal_sync_seconds_bucket{instance="a", le="+Inf"}'
        values: '0+1000x40'
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 9m
        exp_samples:
          - value: 0
  - name: everything is wrong
    interval: 15s
    input_series:
      - series: 'up{job="comity", instance="a"}'
        values: '0x40'
      - series: 'comity_ready{instance="a"}'
        values: '0x40'
      - series: 'comity_served{keyspace="orders", instance="a"}'
        values: '0x40'
      - series: 'comity_disk_bytes{instance="a"}'
        values: '100x40'
      - series: 'comity_disk_free_bytes{instance="a"}'
        values: '5x40'
      - series: 'comity_certificate_ends_seconds{instance="a"}'
        values: '1000x40'
      - series: 'comity_promise_holds{keyspace="orders", instance="a"}'
        values: '0x40'
      - series: 'comity_time_seconds{instance="a"}'
        values: '100+15x40'
      - series: 'comity_time_seconds{instance="b"}'
        values: '100+15x40'
      - series: 'comity_time_seconds{instance="c"}'
        values: '200+15x40'
      - series: 'comity_waiting_commands{keyspace="orders", instance="a"}'
        values: '900x40'
      - series: 'comity_backup_age_seconds{instance="a"}'
        values: '0+15x40'
      - series: 'comity_backup_unverified{instance="a"}'
        values: '1x40'
      - series: 'comity_waiting_commands_most{instance="a"}'
        values: '1000x40'
      - series: 'comity_resent_batches_total{instance="a"}'
        values: '0+100x40'
      - series: 'process_cpu_seconds_total{job="comity", instance="a"}'
        values: '0+10x40'
      - series: 'comity_processor_lacked_seconds_total{job="comity", instance="a"}'
        values: '0+5x40'
      - series: 'comity_hottest_key_share{instance="a"}'
        values: '0.9x40'
      - series: 'comity_journal_sync_seconds_bucket{instance="a", le="0.1"}'
        values: '0+900x40'
      - series: 'comity_journal_sync_seconds_bucket{instance="a", le="0.5"}'
        values: '0+1000x40'
      - series: 'comity_journal_sync_seconds_bucket{instance="a", le="+Inf"}'
        values: '0+1000x40'
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 9m
        exp_samples:
          - value: 14
