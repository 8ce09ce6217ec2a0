"""`raftpay relay`: passes the ledger's events on to webhooks and NATS JetStream, as a client of the cluster.

endpoints.py reads the configuration, and relay.py runs a follower.py for each endpoint. That keeps its place with
position.py, and hands events.py to delivery.py, which orders and retries. webhook.py and jetstream.py send.
"""
