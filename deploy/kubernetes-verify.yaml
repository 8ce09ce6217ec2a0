# A restore test every night (docs/operate/backups.md). Give it as much memory and storage as a node has, and run:
#   kubectl create secret generic raftpay-verify-identity --from-file=backup.identity
#   kubectl create secret generic raftpay-verify --from-literal=TARGET=s3://pay-backup/example \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
# Start the first test with `kubectl create job --from=cronjob/raftpay-verify first-test`.
# The rest of this file is generated from raftpay/admin/kubernetes/templates by `make reference`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftpay-verify
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      # A test that hangs must not keep the next one from starting.
      activeDeadlineSeconds: 72000
      # A finished pod keeps its volume.
      ttlSecondsAfterFinished: 86400
      template:
        metadata:
          labels: {app: raftpay-verify}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: verify
              image: raftpay:0.15.0
              args: [backup, verify, "--from=$(TARGET)", --identity=/etc/raftpay-verify/backup.identity]
              envFrom:
                - secretRef: {name: raftpay-verify}
              env:
                - {name: TMPDIR, value: /scratch}
              resources:
                requests: {cpu: "1", memory: 1Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: identity, mountPath: /etc/raftpay-verify}
                - {name: scratch, mountPath: /scratch}
          volumes:
            - name: identity
              secret: {secretName: raftpay-verify-identity, defaultMode: 0440}
            # Not an emptyDir: the ledger could fill the disk of a machine that also runs a node.
            - name: scratch
              ephemeral:
                volumeClaimTemplate:
                  spec:
                    accessModes: [ReadWriteOnce]
                    resources:
                      requests: {storage: "20Gi"}
