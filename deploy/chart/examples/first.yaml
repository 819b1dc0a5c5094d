# A first try with a pool `tank`, on nodes that get the image by hand (docs/kubernetes.md).

# The image of the controller and the agents has all that nodes need, too. So every machine needs only this one.
image: {repository: localhost/zvolt}
nodeImage: {repository: localhost/zvolt}
storageClasses:
  - name: zvolt
    parameters: {pool: tank}
snapshotClasses:
  - name: zvolt
    default: true
