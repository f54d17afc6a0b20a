# A run on two pods with two GPUs each. It has not been run on real GPUs. See docs/cluster.md.
apiVersion: v1
kind: Service
metadata:
  name: weft
spec:
  clusterIP: None # headless, so that the first pod has the name train-0.weft
  publishNotReadyAddresses: true
  selector:
    job-name: train
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: weft-runs
spec:
  accessModes: [ReadWriteMany] # only the first pod writes, but all pods of a Job have the same volumes
  resources:
    requests:
      storage: 10Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 10
  podFailurePolicy: # these pods are replaced without counting toward backoffLimit
    rules:
      - action: Ignore # a pod that was preempted or evicted
        onPodConditions:
          - { type: DisruptionTarget, status: "True" }
      - action: Ignore # the other pods, which save and stop with it
        onExitCodes: { containerName: weft, operator: In, values: [130] }
  successPolicy: # do not wait for a pod that was down when the run finished
    rules:
      - succeededIndexes: "0"
  template:
    spec:
      subdomain: weft
      restartPolicy: Never # podFailurePolicy requires it
      terminationGracePeriodSeconds: 300 # the time to save a checkpoint after SIGTERM
      containers:
        - name: weft
          image: IMAGE
          command:
            - sh
            - -c
            - |
              timeout 600 sh -c 'until getent hosts $MASTER_ADDR; do sleep 1; done'
              export RANK=$JOB_COMPLETION_INDEX
              # NCCL needs --insecure, because it does not encrypt its traffic.
              exec weft run digits --workers 4 --device cuda --insecure --key /etc/weft/key --run-dir /runs/$WEFT_JOB_ID
          env:
            - { name: WORLD_SIZE, value: "2" } # the same as completions
            - { name: MASTER_ADDR, value: train-0.weft }
            - { name: WEFT_JOB_ID, value: "EXPERIMENT" } # every Job with this value continues the same run
          resources:
            requests: { cpu: "8", memory: 32Gi }
            limits: { nvidia.com/gpu: 2 } # one per worker
          volumeMounts:
            - { name: key, mountPath: /etc/weft, readOnly: true }
            - { name: runs, mountPath: /runs }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - name: shm # the default of 64 MB is too small for NCCL and DataLoader
          emptyDir: { medium: Memory, sizeLimit: 8Gi }
        - name: key
          secret: { secretName: weft-key, defaultMode: 256 } # 0400
        - name: runs
          persistentVolumeClaim: { claimName: weft-runs }
