# Trains on three pods that share a volume. Each pod runs a worker and a server.
#   kubectl apply -f job.yaml
#   kubectl logs -f --tail=-1 -l job-name=digits,batch.kubernetes.io/job-completion-index=0
# README.md explains how to build the image and which volume claims to create.
apiVersion: batch/v1
kind: Job
metadata:
  name: digits
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 3
  backoffLimit: 20
  podFailurePolicy:
    rules:
      - action: Ignore        # a preempted or drained pod is replaced, and the run resumes
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: FailJob       # these errors would recur on a retry; 7 includes divergence
        onExitCodes: {operator: In, values: [2, 3, 7, 101]}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: windlass
          image: windlass
          command: [windlass, join, /mnt/runs/digits, --workers=3, --host=$(POD_IP)]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # Without a CPU limit, PyTorch would start a thread for every core of the node.
            - {name: OMP_NUM_THREADS, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
          resources: {requests: {cpu: "2", memory: 1Gi}, limits: {memory: 1Gi}}
          volumeMounts:
            - {name: runs, mountPath: /mnt/runs}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: runs, persistentVolumeClaim: {claimName: runs}}
        # The workers of a DataLoader pass their batches through /dev/shm, which has only 64 MiB by default.
        - {name: shm, emptyDir: {medium: Memory}}
