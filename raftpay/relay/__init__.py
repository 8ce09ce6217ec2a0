"""Implements `raftpay relay`, a client of the cluster that forwards the ledger's events to webhooks and NATS JetStream.

An *endpoint* is one configured destination, and a *cursor* is a position in the ledger's feed of events. endpoints.py
reads the configuration, and relay.py runs one EndpointFollower (follower.py) for each endpoint. That tracks its cursor
with position.py, and passes events to delivery.py, which orders and retries them. webhook.py and jetstream.py do the
sending.
"""
