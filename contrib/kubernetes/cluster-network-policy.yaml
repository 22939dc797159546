# Defines the kind ClusterNetworkPolicy, on all versions of Kubernetes that weave supports. The rules are checked by
# weave, not by the API server. Do not apply this file if the definition of kubernetes-sigs/network-policy-api is
# installed, which checks more.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusternetworkpolicies.policy.networking.k8s.io
  annotations:
    api-approved.kubernetes.io: unapproved, a reduced form of the definition of SIG Network
spec:
  group: policy.networking.k8s.io
  scope: Cluster
  names: {kind: ClusterNetworkPolicy, plural: clusternetworkpolicies, shortNames: [cnp]}
  versions:
    - name: v1alpha2
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Tier, type: string, jsonPath: .spec.tier}
        - {name: Priority, type: integer, jsonPath: .spec.priority}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [tier, priority, subject]
              properties:
                tier: {type: string, enum: [Admin, Baseline]}
                priority: {type: integer, minimum: 0, maximum: 1000}
                subject: {type: object, minProperties: 1, maxProperties: 1, x-kubernetes-preserve-unknown-fields: true}
                ingress: &rules
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    required: [action]
                    properties:
                      action: {type: string, enum: [Accept, Deny, Pass]}
                egress: *rules
