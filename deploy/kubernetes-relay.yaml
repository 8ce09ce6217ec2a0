# Two relays for the cluster of kubernetes.yaml (docs/develop/relay.md): one sends, and the other stands by.
# Their token needs `--role reader --with relay`. `raftpay init --relay NAME` puts all files into NAME/relay. Run there:
#   kubectl create secret generic raftpay-relay --from-file=relay.toml --from-file=relay.token \
#     --from-file=nodes-ca.crt --from-file=webhook.secret
# These pods have no disk, so all nodes must run 0.4 or later: older ones keep no positions. To move a relay here, first
# let it run in its old place, with the same token, until `raftpay relay status` lists its endpoints.
# The rest of this file is generated from raftpay/admin/kubernetes/templates by `make reference`.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftpay-relay
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftpay-relay}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftpay-relay
  labels: {app: raftpay-relay}
spec:
  replicas: 2
  selector:
    matchLabels: {app: raftpay-relay}
  template:
    metadata:
      labels: {app: raftpay-relay}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9702"}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftpay-relay}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftpay-relay}
      automountServiceAccountToken: false
      # A stop waits for the requests in flight.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          image: raftpay:0.15.0
          args:
            - relay
            - run
            - /etc/raftpay-relay/relay.toml
            - --address=raftpay-0.raftpay:7201
            - --address=raftpay-1.raftpay:7201
            - --address=raftpay-2.raftpay:7201
            - --certificate=/etc/raftpay-relay/relay.token
            - --metrics=0.0.0.0:9702
          ports:
            - {name: metrics, containerPort: 9702}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 150
          # Both succeed also while it stands by, or the cluster or a receiver is down: a restart would not cure that.
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 10
          resources:
            requests: {cpu: 250m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: files, mountPath: /etc/raftpay-relay}
            - {name: positions, mountPath: /var/lib/raftpay-relay}
            # For a relay.toml that does not set `positions`.
            - {name: positions, mountPath: /etc/raftpay-relay/relay-positions}
      volumes:
        - name: files
          secret: {secretName: raftpay-relay, defaultMode: 0440}
        - name: positions
          emptyDir: {}
