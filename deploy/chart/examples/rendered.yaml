# For the rendered installations that were made with this file. A new one starts from gitops.yaml.
attach:
  mode: direct
unattended: true
access:
  mode: closed
storageClasses:
  - name: zvolt
    volumeBindingMode: Immediate
    parameters: {pool: tank}
