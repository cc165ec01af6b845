# Only what belongs to the run reaches its processes; Prometheus, in any namespace, reaches metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gvm-stream
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: gvm-stream
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: gvm-stream
      # On all ports: beside 5710 and 5711, NCCL and the ranks of a learner on several nodes take any that is free.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: 9400}
