# Three nodes, one per machine. docs/operate/containers.md#the-plain-manifests says how to create the ConfigMap and the
# Secret that this needs. For zones, or for a new site, use `raftpay init --kubernetes` instead.
# The rest of this file is generated from raftpay/admin/kubernetes/templates by `make reference`.
apiVersion: v1
kind: Service
metadata:
  name: raftpay
  labels: {app: raftpay}
spec:
  # Each pod has a name of its own, POD.raftpay, by which nodes and clients reach it.
  clusterIP: None
  # No pod is ready while the cluster takes no payments. Peers, clients and operators must reach them all the same.
  publishNotReadyAddresses: true
  selector: {app: raftpay}
  ports:
    - {name: peer, port: 7101}
    - {name: client, port: 7201}
    - {name: metrics, port: 9701}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftpay
spec:
  # A drain may stop one node, and only while all others are ready.
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftpay}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftpay
  labels: {app: raftpay}
spec:
  serviceName: raftpay
  replicas: 3
  # One after another, the first node would wait for the others to become ready, and they for it to start.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods stops one even while another is down, and ignores the disruption budget.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: raftpay}
  template:
    metadata:
      # alerts.yaml finds the nodes by this label, whatever their job is called.
      labels: {app: raftpay}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9701"}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftpay}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftpay}
      automountServiceAccountToken: false
      # A stop hands over leadership and takes a snapshot.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: raftpay
          image: raftpay:0.15.0
          # The probes need this port, also with a cluster file that has none.
          args: [node, run, --name, $(RAFTPAY_NODE), --metrics, "0.0.0.0:9701"]
          env:
            - name: RAFTPAY_NODE
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: RAFTPAY_CONFIG, value: /var/lib/raftpay/cluster.toml}
          # The AWS_* variables for backups in S3.
          envFrom:
            - secretRef: {name: raftpay-s3, optional: true}
          ports:
            - {name: peer, containerPort: 7101}
            - {name: client, containerPort: 7201}
            - {name: metrics, containerPort: 9701}
          # It listens once its ledger is rebuilt from snapshot and journal. A repair from peers can take hours, and
          # ends by itself if it stalls, so a start has no time limit to speak of.
          startupProbe:
            httpGet: {path: /alive, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1000000
          # It votes and has caught up, and the leader takes payments. No pod is ready before the bootstrap.
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          # Fails only if the event loop hangs: never for a lost leader, a slow node, DNS or a bad Secret, which a
          # restart would not cure, and which would restart all pods at once.
          livenessProbe:
            httpGet: {path: /alive, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 15
          # Set no limit on CPU: a leader that is throttled delays payments, and then steps aside.
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftpay}
            # A subPath does not follow the ConfigMap. Nor does a running node: restart the pods after a change.
            - {name: config, mountPath: /var/lib/raftpay/cluster.toml, subPath: cluster.toml}
            - {name: certificates, mountPath: /var/lib/raftpay/tls}
            - {name: backup, mountPath: /var/lib/raftpay/backup}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # `backup verify` and `export --from` rebuild the ledger here. Without it they would fill the data volume.
        # Run them in a pod of their own if the ledger is large: a pod that fills its machine's disk is evicted.
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: raftpay}
        - name: certificates
          secret: {secretName: raftpay-tls, defaultMode: 0440}
        # backup.key, never backup.identity.
        - name: backup
          secret: {secretName: raftpay-backup, optional: true, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: "20Gi"}
