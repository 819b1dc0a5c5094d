#!/bin/sh
# driver.sh: installs the driver in the cluster, from the machine with the control plane. It may run again.
set -eu
cd /usr/local/share/zvolt

kubectl apply --kustomize snapshot-definitions
kubectl wait --for=condition=Established --timeout=5m crd --all
kubectl apply --kustomize snapshot-controller
kubectl label --overwrite node storage0 zfs.csi.randomvariable.co.uk/storage=true
# Direct attach and the tickets of nodes need a Service, and this cluster has no kube-proxy.
helm upgrade --install zvolt chart --namespace zvolt-system --create-namespace --values chart/examples/first.yaml \
  --set controller.replicas=1,attach.mode=attacher,access.mode=none
