# Alerts for Prometheus. Each says what it means and what to do next. A test checks that the driver exports every metric that
# is named here.
groups:
  - name: zvolt
    rules:
      - alert: ZvoltConnectionLost
        expr: sum by (instance) (zvolt_controllers{state!~"live|deleting.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost a storage host: its pods' I/O waits"
          runbook: >-
            Nothing is lost, and I/O goes on when the host is back. On the node: zvolt volumes, then zvolt explain VOLUME for
            one of them. On the storage host: is it up, do its portals listen (ss -ltn), does the agent run?
      - alert: ZvoltAgentDown
        expr: max by (host) (zvolt_agent_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The agent of storage host {{ $labels.host }} is down: its volumes cannot be attached, detached or changed"
          runbook: >-
            Is the host up, does its agent run, and does that reach the API server? If only the agent is down, I/O goes on. New
            volumes go to other hosts. If the host is gone for good, run zvolt host forget.
      - alert: ZvoltNodeWithoutController
        expr: zvolt_channel_connected == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The driver on {{ $labels.instance }} does not reach the controller: no pod gets a volume there"
          runbook: >-
            Running pods go on. Does a controller run? On the node, zvolt doctor says why the connection fails. The node has to reach
            the Service zvolt-channel from its host's network.
      - alert: ZvoltMountDead
        expr: zvolt_mount_faults{cause!="FilesystemErrors"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The mount of {{ $labels.volume }} on {{ $labels.instance }} is dead ({{ $labels.cause }}): its pods get errors"
          runbook: >-
            With direct attach, the claim's Event HealingWithheld says why the pods are not replaced. Otherwise delete them.
      - alert: ZvoltFilesystemErrors
        expr: zvolt_mount_faults{cause="FilesystemErrors"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The ext4 of {{ $labels.volume }} on {{ $labels.instance }} has met errors, and takes no new pod"
          runbook: >-
            Delete its pods when it suits you. The filesystem is checked once no node has it.
      - alert: ZvoltFailoverWithheld
        expr: max by (instance) (zvolt_failover_nodes{state="withheld"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Controller {{ $labels.instance }} finds that too many nodes have failed at once: their pods are not started elsewhere"
          runbook: >-
            kubectl get nodes shows which are not Ready. If the network has failed, repair it, and the pods go on. Give each node that is
            really down the taint node.kubernetes.io/out-of-service=nodeshutdown:NoExecute.
      - alert: ZvoltPoolUnhealthy
        expr: zvolt_pool_health{health!="ONLINE"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} on {{ $labels.instance }} is {{ $labels.health }}"
          runbook: >-
            On the storage host: zpool status -x names the device. DEGRADED serves on, with less or no redundancy: replace the
            device (zpool replace). A SUSPENDED pool serves no I/O until its devices are back: then run zpool clear.
            If another host has taken the pool over meanwhile (zvolt pool list), or it is LOST, reset this host instead.
      - alert: ZvoltPortalsSilent
        expr: zvolt_late_volumes > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Storage host {{ $labels.instance }} waits for a pool, a zvol or a key: its pods' I/O waits"
          runbook: >-
            The agent's log names the volumes, and their status says what is missing. I/O goes on after zpool import or zfs load-key,
            or when the key source is back. If the pool is gone for good, start the agent once with --await-pools=0.
      - alert: ZvoltPoolHangs
        expr: zvolt_pool_held_back_volumes > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} on {{ $labels.instance }} hangs or is overloaded: its pods' I/O waits"
          runbook: >-
            Nothing is lost, and I/O goes on when the pool has caught up. Keep the agent running. On the storage host, zpool status
            and zpool iostat -vl 5 show the device that is slow.
      - alert: ZvoltPoolsNotIsolated
        expr: zvolt_zvol_queue_threads < 256 and on (instance) count by (instance) (zvolt_pool_health) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One pool that hangs would stop the block volumes of all pools on {{ $labels.instance }}"
          runbook: >-
            On the storage host: echo options zfs zvol_threads=1024 zvol_num_taskqs=1 > /etc/modprobe.d/zvolt.conf. It takes effect
            at the next boot. If the initramfs loads ZFS, rebuild that first.
      - alert: ZvoltNfsThreadsBlocked
        expr: zvolt_nfs_threads_blocked == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Requests block the NFS server of {{ $labels.instance }}: the filesystem volumes of all its pools may wait"
          runbook: >-
            On the storage host, zpool status shows whether a pool hangs. Until it is repaired, a higher number in
            /run/zvolt/nfsd/threads can let the other pools go on.
      - alert: ZvoltFlushIgnored
        expr: zvolt_cache_mode_volumes{mode="FlushIgnored"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A power cut of {{ $labels.instance }} would lose data that fsync has confirmed"
          runbook: >-
            Its release of ZFS ignores the flushes of write-back volumes. On the storage host, zvolt doctor names these volumes,
            and the release to upgrade to. Until then, change their parameter sync to always.
      - alert: ZvoltAccessNotClosed
        expr: zvolt_access_gap == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Storage host {{ $labels.instance }} is less closed than it is set to be: {{ $labels.reason }}"
          runbook: >-
            Others than the admitted nodes may be able to reach its volumes. kubectl zvolt, or status.access.gaps of the StorageNode,
            says what is affected and what to do. zvolt doctor on a machine says what its kernel lacks.
      - alert: ZvoltPoolMoved
        expr: >-
          max by (pool) (zvolt_pool_since_timestamp_seconds)
          > max by (pool) (last_over_time(zvolt_pool_since_timestamp_seconds[10m] offset 10m))
        labels: {severity: warning}
        annotations:
          summary: "Another storage host has pool {{ $labels.pool }} now"
          runbook: >-
            zvolt pool list says which one. If nobody has moved the pool, its last host has failed: repair it, since no other host
            may be left that could take over.
      - alert: ZvoltPoolNearlyFull
        # An older agent does not report the size.
        expr: zvolt_pool_available_bytes / (zvolt_pool_size_bytes or zvolt_pool_available_bytes + zvolt_pool_used_bytes) <= 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} on {{ $labels.instance }} has only {{ $value | humanizePercentage }} of its space left"
          runbook: >-
            When the pool is full, writes to its volumes fail, even if they are thick or not full themselves. kubectl zvolt space
            shows what holds the space: trim, delete snapshots or volumes, or add devices (zpool add).
      - alert: ZvoltPoolFillsUp
        # The value is the time that is left at the rate of the last six hours. So that one large write raises no alert, the last half
        # hour must agree, or each of the last two hours. Those also cover jobs that write or prune once an hour.
        expr: >-
          (zvolt_pool_available_bytes > 0) / (-deriv(zvolt_pool_available_bytes[6h]) > 0) < 4 * 86400
          and (predict_linear(zvolt_pool_available_bytes[30m], 4 * 86400) < 0
          or ((zvolt_pool_available_bytes offset 1h - zvolt_pool_available_bytes) * 4 * 24 > zvolt_pool_available_bytes
          and (zvolt_pool_available_bytes offset 2h - zvolt_pool_available_bytes offset 1h) * 4 * 24 > zvolt_pool_available_bytes))
        for: 45m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} on {{ $labels.instance }} will be full in {{ $value | humanizeDuration }} at its present rate"
          runbook: kubectl zvolt space shows what holds the space. Stop what grows, move a volume, or add devices (zpool add).
      - alert: ZvoltOperationsFail
        expr: >-
          sum by (instance, operation) (rate(zvolt_operation_duration_seconds_count{outcome="failed"}[10m]))
          / sum by (instance, operation) (rate(zvolt_operation_duration_seconds_count[10m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Most {{ $labels.operation }} on {{ $labels.instance }} fail: pods or claims wait"
          runbook: >-
            zvolt trace, in the pod of that component, shows the step that fails, and its error says what to do;
            kubectl describe shows the same as an Event of the claim or the pod.
      - alert: ZvoltPublishSlow
        expr: >-
          histogram_quantile(0.9, sum by (instance, le)
          (rate(zvolt_operation_duration_seconds_bucket{operation="NodeStageVolume"}[15m]))) > 4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One in ten volumes takes longer than 4 s to be staged on {{ $labels.instance }}"
          runbook: >-
            zvolt trace shows which step takes the time: fabrics.connect is the network or the storage host, mount.attach the
            replay of a journal, namespace.await a subsystem with many volumes.
      - alert: ZvoltReplicaBehind
        expr: min by (volume, claim) (zvolt_replica_age_seconds) > 3 * max by (volume, claim) (zvolt_replica_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.volume }} ({{ $labels.claim }}) is more than three intervals behind: a failover would lose that much"
          runbook: >-
            zvolt volume copies VOLUME shows how far the transfer has come, or why it fails. The first copy of a large volume may
            just need more time. Otherwise: are both hosts up, has the replica's pool space, is --copy-bandwidth enough? If the
            message names another program's snapshot, exclude the replica in that program, or run the zfs set that it gives.
      - alert: ZvoltReplicaUnusable
        expr: max by (volume, claim) (zvolt_replica_unusable) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.volume }} ({{ $labels.claim }}) could not take over: a failover would be refused"
          runbook: >-
            zvolt volume copies VOLUME says what the replica's host lacks, such as the key, space, or the NFS server. zvolt volume
            failover VOLUME, without --yes, checks again at once.
      - alert: ZvoltCopyDiverged
        expr: max by (volume, claim) (zvolt_diverged_copies) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A copy of {{ $labels.volume }} ({{ $labels.claim }}) may have data that the volume lacks, and receives nothing"
          runbook: >-
            zvolt volume copies VOLUME says why it has not gone to the trash: its host may be down, or not upgraded. To give it up
            instead, run zvolt volume resync VOLUME --yes.
      - alert: ZvoltDeletionHeldBack
        expr: max by (dataset, claim) (zvolt_trash_used_bytes{state=~"held|deleting"})
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dataset }} ({{ $labels.claim }}) is deleted, but still takes {{ $value | humanize1024 }}B"
          runbook: >-
            kubectl zvolt trash list names the snapshot, hold or clone that keeps it; if it names none, read the agent's log.
            kubectl zvolt trash purge --held --foreign-snapshots destroys such snapshots. docs/space.md has a setting for that.
      - alert: ZvoltCopyInTrash
        expr: max by (dataset, claim) (zvolt_trash_used_bytes{state="waiting"})
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dataset }} is a former copy of {{ $labels.claim }}, and stays in the trash until you decide"
          runbook: >-
            It may have writes that a failover has lost. kubectl zvolt trash restore DATASET --to CLAIM makes a claim of it, and
            kubectl zvolt trash purge DATASET frees its space.
