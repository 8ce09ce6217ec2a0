apiVersion: apps/v1
kind: Deployment
metadata:
  name: ${name}
  labels: {app: raftpay-relay}
spec:
  replicas: ${replicas}
  selector:
    matchLabels: ${labels}
  template:
    metadata:
      labels: ${labels}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "${port}"}
    spec:
      affinity: ${affinity}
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
          image: ${image}
          args:
            - relay
            - run
            - /etc/raftpay-relay/relay.toml
            - ${addresses}
            - --certificate=/etc/raftpay-relay/relay.token
            - --metrics=0.0.0.0:${port}
          ports:
            - {name: metrics, containerPort: ${port}}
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
          secret: {secretName: ${secret}, defaultMode: 0440}
        - name: positions
          emptyDir: {}
