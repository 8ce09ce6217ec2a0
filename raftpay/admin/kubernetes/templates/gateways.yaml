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
