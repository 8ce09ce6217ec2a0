"""The server: everything that runs in one node of a cluster above Raft and storage.

process.py runs a node as a process, and node.py assembles its parts. A request arrives in rpc/rpc_server.py and is
dispatched by service.py. Writes then pass writes/admission.py and writes/group_commit.py, and queries go to
queries/reads.py.

This file imports nothing, so that a client without the server's libraries can use the error codes in rpc/calls.py.
"""
