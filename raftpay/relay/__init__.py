"""`raftpay relay`: passes the ledger's events on to webhooks and NATS JetStream, as a client of the cluster.

endpoints.py reads the configuration, relay.py follows the ledger, webhook.py and jetstream.py deliver.
"""
