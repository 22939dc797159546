{{- define "weave.env" }}
{{- range $name, $value := . }}
            - name: {{ $name }}
              value: {{ $value | quote }}
{{- end }}
{{- end -}}
{{- /* The selector of a DaemonSet cannot change, and Helm would keep Weave Net's containers beside weave's. */ -}}
{{- $selector := dict "name" "weave-net" -}}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "weave-net" -}}
  {{- $selector = .spec.selector.matchLabels -}}
  {{- range .spec.template.spec.containers -}}
    {{- if and (eq .name "weave") (ne (first (.command | default (list ""))) "weave-ctl") -}}
      {{- fail "This cluster runs Weave Net. Replace it with 'kubectl weave migrate' first; Helm can adopt the result." -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
# weave for Kubernetes: see docs/reference/kubernetes.md. To replace Weave Net, run `kubectl weave migrate` instead.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net}
---
# The first node of a new cluster puts a random password here.
apiVersion: v1
kind: Secret
metadata:
  name: weave-net
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net}
  annotations: {helm.sh/resource-policy: keep}
type: Opaque
---
# The nodes keep the list of peers here.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net}
  annotations: {helm.sh/resource-policy: keep}
---
# The roles have other names than Weave Net's, so that neither manifest takes rights from the other's running pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave
  labels: {name: weave-net}
rules:
  # Peers, and the condition NetworkUnavailable. The admission policy below limits `patch`.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  # Problems of nodes and pods.
  - {apiGroups: [""], resources: [events], verbs: [create]}
  # Network policy.
  - {apiGroups: [""], resources: [namespaces, pods, services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  # Only for weave-npc, which uses the same account during a migration and after a rollback.
  - {apiGroups: [""], resources: [namespaces], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave
  labels: {name: weave-net}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weave}
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net}
rules:
  # The list of peers, and the password. No `create`: it cannot be limited to one name or type, and a new Secret
  # can be the token of any account of this namespace.
  - {apiGroups: [""], resources: [configmaps, secrets], resourceNames: [weave-net], verbs: [get, list, watch, update]}
  {{- with .Values.passwordSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [list, watch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: weave}
subjects:
  - kind: ServiceAccount
    name: weave-net
    namespace: {{ .Release.Namespace }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net
  namespace: {{ .Release.Namespace }}
  labels: {name: weave-net, app.kubernetes.io/component: daemon}
  {{- with .Values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  updateStrategy:
    {{- toYaml .Values.updateStrategy | nindent 4 }}
  minReadySeconds: 5
  template:
    metadata:
      labels:
        {{- merge (dict "name" "weave-net") $selector | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      serviceAccountName: weave-net
      priorityClassName: system-node-critical
      nodeSelector:
        {{- toYaml .Values.nodeSelector | nindent 8 }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      tolerations:
        {{- toYaml .Values.tolerations | nindent 8 }}
      hostNetwork: true
      # The daemon finds the network namespaces of pods through the processes of the node.
      hostPID: true
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: weave
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weave-ctl, kube]
          env:
            - name: HOSTNAME
              valueFrom:
                fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}
            {{- with .Values.passwordSecret }}
            - name: WEAVE_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            - name: WEAVE_PASSWORD_SECRET
              value: {{ quote . }}
            {{- end }}
            {{- template "weave.env" .Values.env }}
          {{- $port := .Values.env.WEAVE_HTTP_ADDR | default ":6784" | splitList ":" | last }}
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: {{ $port }}, path: /v1/ready}
            periodSeconds: 3
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: {{ $port }}, path: /status}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {privileged: true}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: weavedb, mountPath: /var/lib/weave}
            - {name: run, mountPath: /run/weave}
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: bpf, mountPath: /sys/fs/bpf}
            - {name: cni-plugins, mountPath: /host/opt/cni/bin}
            - {name: cni-networks, mountPath: /host/etc/cni/net.d}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
      volumes:
        - {name: cni-plugins, hostPath: {path: {{ .Values.cniBinDir }}, type: DirectoryOrCreate}}
        - {name: cni-networks, hostPath: {path: {{ .Values.cniConfDir }}, type: DirectoryOrCreate}}
        - {name: weavedb, hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/weave, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        # Programs and maps are pinned here, so that packets are forwarded while this pod is replaced.
        - {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
        - {name: machine-id, hostPath: {path: /etc/machine-id, type: FileOrCreate}}
        - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
---
# Needs Kubernetes 1.30. With the status of other nodes, or with labels, one node could draw any pod and its token to itself.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weave-net
  labels: {name: weave-net}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes/status], operations: [UPDATE]}
  matchConditions:
    - name: weave
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:weave-net'
  validations:
    - message: weave may change only the node on which it runs
      expression: object.metadata.name in request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - message: weave may not change the labels, owners, finalizers or addresses of a node
      expression: >-
        object.metadata.?labels == oldObject.metadata.?labels &&
        object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        object.status.?addresses == oldObject.status.?addresses &&
        object.status.?daemonEndpoints == oldObject.status.?daemonEndpoints
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weave-net
  labels: {name: weave-net}
spec:
  policyName: weave-net
  validationActions: [Deny]
{{- end }}
