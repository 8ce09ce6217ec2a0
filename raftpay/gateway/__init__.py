"""The HTTP gateway, `raftpay serve`: a client of the cluster, without state or rights of its own.

routes.py declares what a route is, api/ has the routes, openapi.py describes them. gateway.py takes a request through
the door (authentication.py) to its route; server.py has the sockets and the processes.
"""
