apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftpay-relay
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftpay-relay}
