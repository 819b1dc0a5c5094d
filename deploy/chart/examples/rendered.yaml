# For a new installation whose manifests are only rendered, as by Argo CD or `helm template`. The chart cannot see the cluster
# there, so these values say what `helm install` chooses by itself. An existing installation changes its attach mode by the steps in
# docs/direct-attach.md.
pool: tank
attach:
  mode: direct
  keepAttacher: false
unattended: true
access:
  mode: closed
