# All GPUs of one node. For several nodes let one rank a node run torchrun with --rdzv-endpoint, as in ops/slurm.
apiVersion: batch/v1
kind: Job
metadata:
  name: gvm-learner
  labels: &labels
    app.kubernetes.io/name: gvm-learner
spec:
  backoffLimit: 100
  template:
    metadata:
      labels: *labels
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9400"
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 600 # a checkpoint is saved at the end
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # Secrets are mounted readable by the group, which gvm-stream refuses for a secret key: a copy in memory is for
        # its owner alone. The list of who may join stays in the mount, so that changes of it get here.
        - name: keys
          image: gvm-stream
          command:
            - sh
            - -c
            - umask 077 && mkdir -p /keys/run && cp /secret/*.secret /keys/run/ && ln -sf /secret/public.keys /keys/run/
          securityContext: &security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: keys, mountPath: /keys}
      containers:
        - name: learner
          image: gvm-stream
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TRITON_CACHE_DIR, value: /home/gvm/.cache/triton} # its default cannot be written here
            - {name: GVM_STREAM_DEADLINE_FILE, value: /tmp/deadline} # all restarts share one wait for the allocator
          args:
            - learner
            - --config=/etc/gvm-stream/run.toml
            - --resume
            - --learner.ranks=5 # one for each GPU below
            - --run.dir=/runs/run
            - --stream.address=tcp://gvm-allocator:5710
            - --stream.weights_address=tcp://$(POD_IP):5711 # no other pod sees the files here
            - --learner.weights_dir=/dev/shm
            - --stream.keys=/keys/run
            - --metrics.host=0.0.0.0
          ports:
            - {name: weights, containerPort: 5711}
            - {name: http, containerPort: 9400}
          # An hour: it loads the model, which the first start downloads, and waits for the allocator.
          startupProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 10, failureThreshold: 360}
          livenessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 10, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 5, timeoutSeconds: 5}
          securityContext: *security
          resources:
            requests: {cpu: "16", memory: 312Gi, nvidia.com/gpu: "5"} # with the shared memory
            limits: {memory: 400Gi, nvidia.com/gpu: "5"}
          volumeMounts:
            - {name: run-file, mountPath: /etc/gvm-stream, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: runs, mountPath: /runs}
            - {name: cache, mountPath: /home/gvm/.cache}
            - {name: tmp, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: run-file
          configMap: {name: gvm-run}
        - name: secret
          secret: {secretName: gvm-learner-keys}
        - name: keys
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: runs
          persistentVolumeClaim: {claimName: gvm-learner}
        - name: cache
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 112Gi} # six versions of 8B in bfloat16 (92 GiB), and NCCL's buffers
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: gvm-learner
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Ti # checkpoints of a 7B model are 92 GB each
---
# A node that is drained waits for the end of the run. To have the pod moved instead, delete this: the run goes on from
# its last state. (Jobs have no scale, so this is a number.)
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gvm-learner
spec:
  minAvailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: gvm-learner
