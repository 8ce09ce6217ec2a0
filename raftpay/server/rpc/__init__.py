"""Connections and calls: who is calling, how a call is answered, and what a slow or unknown client may cost."""
