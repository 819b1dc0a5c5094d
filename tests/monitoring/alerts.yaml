# Each alert fires for what it is about, and no other does. Prometheus has the program that runs this:
#     promtool test rules tests/monitoring/alerts.yaml
rule_files: [../../deploy/chart/monitoring/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: all is well
    interval: 1m
    input_series:
      - {series: 'zvolt_agent_up{instance="c",host="storage0"}', values: 1x60}
      - {series: 'zvolt_failover_nodes{instance="c",state="withheld"}', values: 0x60}
      - {series: 'zvolt_failover_nodes{instance="c",state="given-up"}', values: 1x60}
      - {series: 'zvolt_controllers{instance="node0",state="live"}', values: 2x60}
      - {series: 'zvolt_controllers{instance="node0",state="connecting"}', values: 0x60}
      - {series: 'zvolt_pool_health{instance="storage0",pool="tank",health="ONLINE"}', values: 1x60}
      - {series: 'zvolt_pool_since_timestamp_seconds{instance="storage0",pool="tank"}', values: 100x60}
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="tank"}', values: 50x60}
      - {series: 'zvolt_pool_used_bytes{instance="storage0",pool="tank"}', values: 50x60}
      - {series: 'zvolt_operation_duration_seconds_count{instance="node0",operation="NodeStageVolume",outcome="ok"}', values: 0+1x60}
      - {series: 'zvolt_operation_duration_seconds_count{instance="node0",operation="NodeStageVolume",outcome="failed"}', values: 0x60}
      - {series: 'zvolt_operation_duration_seconds_bucket{instance="node0",operation="NodeStageVolume",outcome="ok",le="1.0"}', values: 0+1x60}
      - {series: 'zvolt_operation_duration_seconds_bucket{instance="node0",operation="NodeStageVolume",outcome="ok",le="+Inf"}', values: 0+1x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 55m, exp_samples: []}

  - name: a node waits for a storage host that is away
    interval: 1m
    input_series:
      - {series: 'zvolt_controllers{instance="node0",state="connecting"}', values: 0x5 1x10}
      - {series: 'zvolt_controllers{instance="node0",state="live"}', values: 1x5 0x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltConnectionLost",alertstate="firing",instance="node0",severity="critical"}', value: 1}

  - name: pods wait for late and hung pools, and only a host with several pools needs many threads
    interval: 1m
    input_series:
      - {series: 'zvolt_late_volumes{instance="a"}', values: 2x30}
      - {series: 'zvolt_late_volumes{instance="b"}', values: 0x30}
      - {series: 'zvolt_pool_held_back_volumes{instance="b",pool="tank"}', values: 3x30}
      - {series: 'zvolt_pool_held_back_volumes{instance="b",pool="depot"}', values: 0x30}
      - {series: 'zvolt_nfs_threads_blocked{instance="a"}', values: 0x30}
      - {series: 'zvolt_nfs_threads_blocked{instance="b"}', values: 1x30}
      - {series: 'zvolt_zvol_queue_threads{instance="a"}', values: 32x30}
      - {series: 'zvolt_zvol_queue_threads{instance="b"}', values: 32x30}
      - {series: 'zvolt_pool_health{instance="a",pool="tank",health="ONLINE"}', values: 1x30}
      - {series: 'zvolt_pool_health{instance="b",pool="tank",health="ONLINE"}', values: 1x30}
      - {series: 'zvolt_pool_health{instance="b",pool="depot",health="ONLINE"}', values: 1x30}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPortalsSilent",alertstate="firing",instance="a",severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltPoolHangs",alertstate="firing",instance="b",pool="tank",severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltPoolsNotIsolated",alertstate="firing",instance="b",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltNfsThreadsBlocked",alertstate="firing",instance="b",severity="critical"}', value: 1}

  - name: an agent is down, and another one is seen by only one controller
    interval: 1m
    input_series:
      - {series: 'zvolt_agent_up{instance="c",host="storage0"}', values: 1x5 0x10}
      - {series: 'zvolt_agent_up{instance="d",host="storage0"}', values: 1x5 0x10}
      - {series: 'zvolt_agent_up{instance="c",host="storage1"}', values: 1x15}
      - {series: 'zvolt_agent_up{instance="d",host="storage1"}', values: 0x15}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltAgentDown",alertstate="firing",host="storage0",severity="critical"}', value: 1}

  - name: one node has lost the controller, and another one only for a restart
    interval: 1m
    input_series:
      - {series: 'zvolt_channel_connected{instance="node0"}', values: 1x2 0x12}
      - {series: 'zvolt_channel_connected{instance="node1"}', values: 1x7 0x2 1x4}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltNodeWithoutController",alertstate="firing",instance="node0",severity="critical"}', value: 1}

  - name: many nodes have failed, and a controller that has just started still counts
    interval: 1m
    input_series:
      - {series: 'zvolt_failover_nodes{instance="c",state="withheld"}', values: 0x5 3x10}
      - {series: 'zvolt_failover_nodes{instance="d",state="withheld"}', values: 0x15}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltFailoverWithheld",alertstate="firing",instance="c",severity="critical"}', value: 1}

  - name: one mount heals, one stays dead, and one has errors
    interval: 1m
    input_series:
      - {series: 'zvolt_mount_faults{instance="n",volume="healed",cause="DeviceGone"}', values: _x3 1 stale}
      - {series: 'zvolt_mount_faults{instance="n",volume="a",cause="StaleRoot"}', values: 1x5}
      - {series: 'zvolt_mount_faults{instance="n",volume="b",cause="FilesystemErrors"}', values: 1x5}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltMountDead",alertstate="firing",cause="StaleRoot",instance="n",severity="critical",volume="a"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltFilesystemErrors",alertstate="firing",cause="FilesystemErrors",instance="n",severity="warning",volume="b"}', value: 1}

  - name: a pool has lost a disk
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_health{instance="storage0",pool="tank",health="ONLINE"}', values: 1x5 _x10}
      - {series: 'zvolt_pool_health{instance="storage0",pool="tank",health="DEGRADED"}', values: _x5 1x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPoolUnhealthy",alertstate="firing",health="DEGRADED",instance="storage0",pool="tank",severity="critical"}', value: 1}

  - name: another host has taken a pool
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_since_timestamp_seconds{instance="storage0",pool="tank"}', values: 100x30}
      - {series: 'zvolt_pool_since_timestamp_seconds{instance="storage1",pool="tank"}', values: _x30 1900x30}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPoolMoved",alertstate="firing",pool="tank",severity="warning"}', value: 1}
      - {expr: ALERTS, eval_time: 55m, exp_samples: []}

  - name: a pool is nearly full
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="tank"}', values: 5x30}
      - {series: 'zvolt_pool_used_bytes{instance="storage0",pool="tank"}', values: 95x30}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPoolNearlyFull",alertstate="firing",instance="storage0",pool="tank",severity="warning"}', value: 1}

  - name: other data has nearly filled a pool
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="tank"}', values: 21x20 20x20}
      - {series: 'zvolt_pool_used_bytes{instance="storage0",pool="tank"}', values: 1x40}
      - {series: 'zvolt_pool_size_bytes{instance="storage0",pool="tank"}', values: 100x40}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 15m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPoolNearlyFull",alertstate="firing",instance="storage0",pool="tank",severity="warning"}', value: 1}

  - name: one pool fills up, and the others grow slowly, once, or not at all
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="tank"}', values: 180000-60x130}
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="slow"}', values: 180000-6x130}
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="once"}', values: 180000x70 90000x60}
      - {series: 'zvolt_pool_available_bytes{instance="storage0",pool="freed"}', values: 100+60x130}
    alert_rule_test:
      - alertname: ZvoltPoolFillsUp
        eval_time: 2h
        exp_alerts:
          - exp_labels: {instance: storage0, pool: tank, severity: warning}
            exp_annotations:
              summary: Pool tank on storage0 will be full in 2d 0h 0m 0s at its present rate
              runbook: kubectl zvolt space shows what holds the space. Stop what grows, move a volume, or add devices (zpool add).

  - name: pools fill up by an hourly job, or in spite of an hourly prune
    interval: 1m
    input_series:
      - {series: 'zvolt_pool_available_bytes{pool="job"}', values: 180000x59 176400x59 172800x59 169200x59}
      - {series: 'zvolt_pool_available_bytes{pool="pruned"}', values: 180000-120x59 176400-120x59 172800-120x59 169200-120x59}
      - {series: 'zvolt_pool_available_bytes{pool="once"}', values: 180000x150 90000x90}
    promql_expr_test:
      - expr: count by (pool) (last_over_time(ALERTS{alertname="ZvoltPoolFillsUp",alertstate="firing"}[4h]))
        eval_time: 235m
        exp_samples:
          - {labels: '{pool="job"}', value: 1}
          - {labels: '{pool="pruned"}', value: 1}

  - name: most calls fail
    interval: 1m
    input_series:
      - {series: 'zvolt_operation_duration_seconds_count{instance="c",operation="CreateVolume",outcome="ok"}', values: 0+1x40}
      - {series: 'zvolt_operation_duration_seconds_count{instance="c",operation="CreateVolume",outcome="failed"}', values: 0+3x40}
      - {series: 'zvolt_operation_duration_seconds_count{instance="c",operation="DeleteVolume",outcome="ok"}', values: 0+3x40}
      - {series: 'zvolt_operation_duration_seconds_count{instance="c",operation="DeleteVolume",outcome="failed"}', values: 0+1x40}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltOperationsFail",alertstate="firing",instance="c",operation="CreateVolume",severity="warning"}', value: 1}

  - name: pods wait long for their volumes
    interval: 1m
    input_series:
      - {series: 'zvolt_operation_duration_seconds_bucket{instance="node0",operation="NodeStageVolume",outcome="ok",le="4.0"}', values: 0+1x60}
      - {series: 'zvolt_operation_duration_seconds_bucket{instance="node0",operation="NodeStageVolume",outcome="ok",le="16.0"}', values: 0+2x60}
      - {series: 'zvolt_operation_duration_seconds_bucket{instance="node0",operation="NodeStageVolume",outcome="ok",le="+Inf"}', values: 0+2x60}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 55m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltPublishSlow",alertstate="firing",instance="node0",severity="warning"}', value: 1}

  - name: a gap in access lasts, unlike that of a change of keys
    interval: 1m
    input_series:
      - {series: 'zvolt_access_gap{instance="storage0",reason="QueuesUnchecked"}', values: 1x30}
      - {series: 'zvolt_access_gap{instance="storage1",reason="OldKeys"}', values: 1x10 stale}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltAccessNotClosed",alertstate="firing",instance="storage0",reason="QueuesUnchecked",severity="warning"}', value: 1}

  - name: the trash has what is held back, what waits for a person, and what has time left
    interval: 4m
    input_series:
      - {series: 'zvolt_trash_used_bytes{instance="s",dataset="a",claim="shop/db",state="held"}', values: 4096x400}
      - {series: 'zvolt_trash_used_bytes{instance="s",dataset="b",state="waiting"}', values: 4096x400}
      - {series: 'zvolt_trash_used_bytes{instance="s",dataset="c",state="kept"}', values: 4096x400}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25h
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltDeletionHeldBack",alertstate="firing",dataset="a",claim="shop/db",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltCopyInTrash",alertstate="firing",dataset="b",severity="warning"}', value: 1}

  - name: one replica falls behind, a daily one does not, and a copy has diverged
    interval: 1m
    input_series:
      - {series: 'zvolt_replica_age_seconds{instance="c",volume="v",claim="shop/db"}', values: 0+60x70}
      - {series: 'zvolt_replica_interval_seconds{instance="c",volume="v",claim="shop/db"}', values: 300x70}
      - {series: 'zvolt_diverged_copies{instance="c",volume="v",claim="shop/db"}', values: 0x70}
      - {series: 'zvolt_replica_age_seconds{instance="c",volume="w"}', values: 0+60x70}
      - {series: 'zvolt_replica_interval_seconds{instance="c",volume="w"}', values: 86400x70}
      - {series: 'zvolt_diverged_copies{instance="c",volume="w"}', values: 1x70}
      - {series: 'zvolt_replica_unusable{instance="c",volume="w"}', values: 0x70}
      - {series: 'zvolt_replica_unusable{instance="c",volume="x"}', values: 1x70}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 65m
        exp_samples:
          - {labels: 'ALERTS{alertname="ZvoltReplicaBehind",alertstate="firing",volume="v",claim="shop/db",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltCopyDiverged",alertstate="firing",volume="w",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="ZvoltReplicaUnusable",alertstate="firing",volume="x",severity="warning"}', value: 1}
