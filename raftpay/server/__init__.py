"""One node of a cluster: its process, its RPC server, and the code that carries out requests."""
