# Image from `cargo xtask dist`. A name that begins with localhost/ must have been imported on each node.
image: localhost/weave:3.0.0-beta.1
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Variables of docs/reference/kubernetes.md, for example {IPALLOC_RANGE: 10.244.0.0/16}.
env: {}

# Name of a Secret whose key `password` encrypts the traffic between nodes. Without one, a new cluster gets a random
# password.
passwordSecret: ""

# Whether to install the pod and the role for `kubectl weave`. They are always in kube-system, where the plugin looks.
reader: false

# Directories of the nodes in which the container runtime looks for plugins and for their configuration.
cniBinDir: /opt/cni/bin
cniConfDir: /etc/cni/net.d

# Nodes that run weave.
nodeSelector:
  kubernetes.io/os: linux
affinity: {}
tolerations:
  - operator: Exists

# How an update reaches the nodes. With the type OnDelete, a node gets it when you delete its pod. Don't set maxSurge: two
# daemons cannot share a node.
updateStrategy:
  type: RollingUpdate

# Whether to run the pods that give a node back to Weave Net, as `kubectl weave migrate` does.
rollback: false

# Annotations of the DaemonSet, and of its pods.
annotations: {}
podAnnotations: {}

resources:
  requests:
    cpu: 50m
    memory: 96Mi
