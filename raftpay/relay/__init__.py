"""Implements `raftpay relay`, a client of the cluster that forwards the ledger's events to webhooks and NATS JetStream.

endpoints.py reads the configuration, and relay.py runs one follower (follower.py) for each endpoint. A follower tracks
its cursor with position.py, and passes events to delivery.py, which orders and retries them. webhook.py and
jetstream.py do the sending.
"""
