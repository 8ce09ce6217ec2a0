"""The HTTP gateway, `raftpay serve`. It is a client of the cluster, and has no state or rights of its own.

server.py owns the sockets and worker processes, and connection.py speaks HTTP. gateway.py authenticates each request
(authentication.py) and passes it to its route. routes.py defines how routes are declared, api/ declares them, and
openapi.py documents them.
"""
