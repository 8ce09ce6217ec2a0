"""What a request means, whichever way it came: events, batches, periods, statements and views.

The command line, the gateway, the relay, files and reconcile keep only their own syntax.
"""
