# HTTP gateways for the cluster of kubernetes.yaml (docs/develop/http.md). They need a certificate for HTTPS:
#   kubectl create secret tls raftpay-gateway --cert gateway.crt --key gateway.key
# The rest of this file is generated from raftpay/admin/kubernetes/templates by `make reference`.
apiVersion: v1
kind: Service
metadata:
  name: raftpay-gateway
spec:
  selector: {app: raftpay-gateway}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftpay-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftpay-gateway}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftpay-gateway
  labels: {app: raftpay-gateway}
spec:
  replicas: 2
  selector:
    matchLabels: {app: raftpay-gateway}
  template:
    metadata:
      labels: {app: raftpay-gateway}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftpay-gateway}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftpay-gateway}
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: raftpay:0.15.0
          args:
            - serve
            - --listen=0.0.0.0:7300
            - --address=raftpay-0.raftpay:7201
            - --address=raftpay-1.raftpay:7201
            - --address=raftpay-2.raftpay:7201
            - --certificate=/etc/raftpay/nodes-ca.crt
            - --tls-cert=/etc/https/tls.crt
            - --tls-key=/etc/https/tls.key
          ports:
            - {name: https, containerPort: 7300}
          # New connections keep coming for a moment after the pod has left its service.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          # Add no other probe. An overloaded gateway leaves new connections unanswered, while it goes on paying.
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 150
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: nodes-ca, mountPath: /etc/raftpay}
            - {name: https, mountPath: /etc/https}
      volumes:
        # None of the nodes' keys.
        - name: nodes-ca
          secret:
            secretName: raftpay-tls
            items:
              - {key: nodes-ca.crt, path: nodes-ca.crt}
        - name: https
          secret: {secretName: raftpay-gateway, defaultMode: 0440}
