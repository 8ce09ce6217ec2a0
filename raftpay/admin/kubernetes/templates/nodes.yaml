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
    - {name: peer, port: ${peer_port}}
    - {name: client, port: ${client_port}}
    - {name: metrics, port: ${metrics_port}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftpay
spec:
  # A drain may stop one node, and only while all others are ready.
  maxUnavailable: ${unavailable_max}
  minAvailable: ${available_min}
  selector:
    matchLabels: {app: raftpay}
