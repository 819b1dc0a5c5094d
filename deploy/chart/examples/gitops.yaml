# For a new installation whose manifests are only rendered, as by Argo CD or `helm template`. The chart cannot see the cluster
# there, so these values say what `helm install` chooses by itself. An existing installation changes its attach mode by the steps in
# docs/direct-attach.md.
pool: tank
# The chart of a release names its images. With the chart from Git, write the names and tags that `cargo lab image --push` prints.
# image: {repository: registry.example.com/team/zvolt, tag: TAG}
# nodeImage: {repository: registry.example.com/team/zvolt-node, tag: TAG}
# Write true if the cluster has no default StorageClass yet.
defaultClass: false
controller:
  # Write 1 if only one node can run the controller. Otherwise that node could never be drained.
  replicas: 2
attach:
  mode: direct
  # Remove this line before you change the mode.
  keepAttacher: false
unattended: true
access:
  mode: closed
