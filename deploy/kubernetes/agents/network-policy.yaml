# The kubelet's probes need no rule, because a pod always accepts traffic from its own node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coterie
  labels: { app.kubernetes.io/name: coterie }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: coterie }
  policyTypes: [Ingress]
  ingress:
    # Gossip.
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: coterie }
      ports:
        - { port: 7847, protocol: UDP }
    # The API, for clients in this namespace.
    - from:
        - podSelector:
            matchLabels: { coterie-client: "true" }
      ports:
        - { port: 7848, protocol: TCP }
    # Metrics. Name the namespace in which Prometheus runs.
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
      ports:
        - { port: 7849, protocol: TCP }
