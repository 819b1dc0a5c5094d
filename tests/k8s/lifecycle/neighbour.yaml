# Like a log collector, this pod has a private copy of each volume's mount that exists at its start. A drain does not stop it.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: neighbour}
spec:
  selector: {matchLabels: {app: neighbour}}
  template:
    metadata: {labels: {app: neighbour}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: idle
          image: busybox:1.37
          command: [sleep, infinity]
          volumeMounts: [{name: host, mountPath: /host, readOnly: true}]
      volumes: [{name: host, hostPath: {path: /var/lib}}]
