# Nodes prove who they are, and connections can have TLS (docs/access.md): helm template zvolt . --values
# examples/authentication.yaml
authentication:
  # A closed installation does not need this Secret (docs/access.md).
  secret: zvolt-nodes
  tlsPort: 4422
storageClasses:
  - name: zvolt-authenticated
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, authentication: mutual-chap}
  - name: zvolt-tls
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, authentication: tls}
  # Needs no Secret, but certificates on the hosts.
  - name: zvolt-shared-tls
    parameters: {pool: tank, type: filesystem, nfsExportCIDRs: "10.0.0.0/8", authentication: tls}
