# A run with a learner of five GPUs and producers of one GPU each:
#   gvm-stream keys create keys
#   for role in allocator learner producer; do
#     kubectl create secret generic "gvm-$role-keys" --from-file=keys/public.keys --from-file="keys/$role.secret"
#   done
#   kubectl apply -k ops/kubernetes
#   kubectl scale deployment gvm-producer --replicas=16      # at any time
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - allocator.yaml
  - learner.yaml
  - producer.yaml
  - network-policy.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: gvm-stream
      run: run # dashboards and alerts tell runs apart by it, if Prometheus copies the labels of pods
    includeTemplates: true
# Built from ops/compose/Dockerfile; newName is where you have pushed it.
images:
  - name: gvm-stream
    newName: gvm-stream
    newTag: "0.1.0"
configMapGenerator:
  - name: gvm-run
    files:
      - run.toml
