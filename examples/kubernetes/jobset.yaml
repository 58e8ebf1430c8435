# Trains on one server and two workers that share no writable volume. It requires the JobSet controller.
#   windlass identities --out identities --servers 1 --workers 2
#   windlass plan --servers 1 --workers 2 --data data/mnist --join-timeout 30min --rejoin-timeout 10min --out plan.toml
#   kubectl create secret generic digits-identities --from-file identities
#   kubectl create configmap digits-plan --from-file plan.toml
#   kubectl apply -f jobset.yaml
#   kubectl logs -f job/digits-server-0
# README.md explains how to build the image and which volume claims to create.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: digits
spec:
  network:
    enableDNSHostnames: true        # the server is digits-server-0-0.digits
    publishNotReadyAddresses: true
  successPolicy:
    operator: All
    targetReplicatedJobs: [server]
  replicatedJobs:
    - name: server
      template:
        spec:
          completionMode: Indexed
          completions: 1
          parallelism: 1
          backoffLimit: 20
          podFailurePolicy: &policy
            rules:
              - action: Ignore      # a preempted or drained pod is replaced, and the run resumes
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: FailJob     # these errors would recur on a retry
                onExitCodes: {operator: In, values: [2, 3, 7, 101]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60   # time to save a final checkpoint
              securityContext: &pod-security
                {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
              containers:
                - name: server
                  securityContext: &container-security {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
                  image: windlass
                  command:
                    - windlass-ps
                    - --identity=/mnt/identity.pem
                    - --plan=/mnt/plan/plan.toml
                    - --run-dir=/mnt/runs/digits
                    - --resume=auto
                    - --no-retry-on-divergence
                    - --advertise=digits-server-0-0.digits:7171
                  ports: [{containerPort: 7171, protocol: UDP}]
                  resources: {requests: {cpu: "1", memory: 1Gi}, limits: {memory: 1Gi}}
                  volumeMounts:
                    - {name: identities, mountPath: /mnt/identity.pem, subPath: server-0.pem}
                    - {name: plan, mountPath: /mnt/plan}
                    - {name: runs, mountPath: /mnt/runs}
              volumes:
                - {name: identities, secret: {secretName: digits-identities}}
                - {name: plan, configMap: {name: digits-plan}}
                - {name: runs, persistentVolumeClaim: {claimName: runs}}
    - name: worker
      template:
        spec:
          completionMode: Indexed
          completions: 2
          parallelism: 2
          backoffLimit: 20
          podFailurePolicy: *policy
          template:
            spec:
              restartPolicy: Never
              securityContext: *pod-security
              containers:
                - name: worker
                  securityContext: *container-security
                  image: windlass
                  command:
                    - windlass-worker
                    - --identity=/mnt/identity.pem
                    - --coordinator=digits-server-0-0.digits:7171
                    - --connect-timeout=10min
                    - --data=/mnt/data
                  resources: {requests: {cpu: "1", memory: 1Gi}, limits: {memory: 1Gi}}
                  volumeMounts:
                    - {name: identities, mountPath: /mnt/identity.pem, subPathExpr: worker-$(JOB_COMPLETION_INDEX).pem}
                    - {name: mnist, mountPath: /mnt/data}
              volumes:
                - {name: identities, secret: {secretName: digits-identities}}
                - {name: mnist, persistentVolumeClaim: {claimName: mnist, readOnly: true}}
