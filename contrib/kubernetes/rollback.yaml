---
# Gives each node back to Weave Net when a pod of Weave Net appears there: see docs/guides/migrating-kubernetes.md.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-rollback
  namespace: kube-system
  labels: {name: weave-rollback}
spec:
  selector:
    matchLabels: {name: weave-rollback}
  # These pods carry no traffic, so all can be replaced at once.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 100%}}
  template:
    metadata:
      labels: {name: weave-rollback}
    spec:
      serviceAccountName: weave-net
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      hostNetwork: true
      containers:
        - name: rollback
          image: localhost/weave:3.0.0-beta.1
          imagePullPolicy: IfNotPresent
          command: [weave-ctl, kube, --rollback]
          env:
            - name: HOSTNAME
              valueFrom:
                fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}
          resources:
            requests: {cpu: 1m, memory: 16Mi}
          securityContext: {privileged: true}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: weavedb, mountPath: /var/lib/weave}
            - {name: run, mountPath: /run/weave}
            - {name: bpf, mountPath: /sys/fs/bpf}
            - {name: cni-networks, mountPath: /host/etc/cni/net.d}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
      volumes:
        - {name: cni-networks, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
        - {name: weavedb, hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}
        - {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
        - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
