# Two pods that write to a block volume each, and to one that they share. They log a line once fsync has confirmed it on both.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec:
  storageClassName: shared
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 64Mi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: writer}}}
      containers:
        - name: writer
          image: busybox:1.37
          # Without a request, a busy node would pause this pod for longer than its volumes do.
          resources: {requests: {cpu: 100m}}
          command:
            - sh
            - -ec
            - |
              trap exit TERM
              # No line is ever written twice, so a later container cannot hide a loss.
              read -r run < /proc/sys/kernel/random/uuid
              while sleep 3; do
                IFS=. read -r uptime _ < /proc/uptime
                for volume in block shared; do
                  echo "<$run $uptime>" | dd conv=fsync status=none >> "/$volume/$HOSTNAME"
                done
                echo "<$run $uptime>"
              done
          volumeMounts: [{name: block, mountPath: /block}, {name: shared, mountPath: /shared}]
      volumes: [{name: shared, persistentVolumeClaim: {claimName: shared}}]
  volumeClaimTemplates:
    - metadata: {name: block}
      spec:
        storageClassName: zvolt
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 64Mi}}
