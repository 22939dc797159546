---
# The pod and the role for `kubectl weave`: see docs/reference/kubernetes.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-reader
  namespace: kube-system
  labels: {name: weave-reader}
rules:
  - {apiGroups: [""], resources: [pods], resourceNames: [weave-reader-0], verbs: [get]}
  - {apiGroups: [""], resources: [pods/portforward], resourceNames: [weave-reader-0], verbs: [get, create]}
---
# A StatefulSet, because the role needs a pod whose name is fixed.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: weave-reader
  namespace: kube-system
  labels: {name: weave-reader}
spec:
  serviceName: weave-reader
  selector:
    matchLabels: {name: weave-reader}
  template:
    metadata:
      labels: {name: weave-reader}
    spec:
      # Never use the host's network here: a forwarded port would then reach the daemon's control interface as root.
      automountServiceAccountToken: false
      nodeSelector:
        kubernetes.io/os: linux
      containers:
        - name: reader
          image: localhost/weave:3.0.0-beta.1
          imagePullPolicy: IfNotPresent
          command: [weave-ctl, kube, --reader]
          resources:
            requests: {cpu: 1m, memory: 16Mi}
          securityContext:
            runAsUser: 65534
            # The group of the socket.
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/weave/reader, readOnly: true}
      volumes:
        - {name: socket, hostPath: {path: /run/weave/reader, type: DirectoryOrCreate}}
