name: Bug report
description: Something does not work as the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Report vulnerabilities privately, under **Security** > **Report a vulnerability**.

        This issue is public. Remove keys and tokens from what you paste, and any names and addresses that you want to keep private.
        That includes the NFS paths of volumes, which give access to them.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Say what you did, what you expected, and what happened instead.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and installation
      value: |
        - zvolt (`zvolt --version`):
        - Kubernetes or Nomad:
        - Linux distribution:
        - Installed by (Helm, manifests, package):
        - Attach mode (direct, attacher):
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `zvolt doctor`
      description: >-
        Run it as root on the affected node and on the storage host. It changes nothing. In a cluster, run `kubectl zvolt doctor`, or
        use the driver's pod on each of them: `kubectl exec -n zvolt-system POD -- zvolt doctor`. If you cannot run it, say why.
      render: text
    validations:
      required: true
  - type: textarea
    id: explain
    attributes:
      label: Output of `zvolt explain VOLUME`
      description: >-
        If the problem concerns a volume, run this on the same two machines. VOLUME is the name of the PersistentVolume (`pvc-…`).
        In a cluster, `kubectl zvolt explain pod/NAME` does that for you.
      render: text
  - type: textarea
    id: details
    attributes:
      label: StorageClass, Events and logs
      description: The parameters of the class, the Events of the pod and the claim, and the driver's log from that time.
      render: text
  - type: textarea
    id: bundle
    attributes:
      label: Bundle
      description: >-
        In a cluster, `kubectl zvolt bundle` collects objects, Events and logs in one archive, without secrets
        (docs/troubleshooting.md). It has the names and addresses of your machines and claims. Look through it, and drop it here.
