# Removes every object that a test may have left. No driver has to work for that.
helm uninstall zvolt --namespace zvolt-system --ignore-not-found --cascade foreground
kubectl delete validatingadmissionpolicybindings,validatingadmissionpolicies,storageclasses,statefulsets,daemonsets --all
# The API server needs a moment to forget a policy.
sleep 3
kubectl --namespace kube-system delete deployment snapshot-controller --ignore-not-found
kinds=pods,pvc,pv,volumeattachments,$(kubectl get crd --output name | cut -d/ -f2 | paste -sd,)
kinds=${kinds%,}
for namespace in default zvolt-system; do
  kubectl --namespace $namespace delete "$kinds" --all --force --wait=false
  for object in $(kubectl --namespace $namespace get "$kinds" --output name); do
    # It may be gone by now.
    kubectl --namespace $namespace patch "$object" --type merge --patch '{"metadata": {"finalizers": null}}' || true
  done
done
kubectl delete namespace zvolt-system --ignore-not-found --timeout 5m
kubectl delete crd --all --timeout 5m
kubectl get nodes --output name | xargs kubectl uncordon
