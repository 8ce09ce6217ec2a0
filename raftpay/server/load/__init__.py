"""Decides who waits, or is refused as `overloaded`, when a node is busy.

This package has the queues and schedulers. A control that is only a few lines stands where it acts, so the table lists
them all, roughly in the order in which a request meets them. Paths with a folder are outside this package.
server/lifecycle.py has the refusals that come from a ledger's state instead.

| where | control | protects |
| --- | --- | --- |
| wire/tls_transport.py | TLS handshakes take turns. | the event loop |
| rpc/rpc_server.py | The oldest connection without a login is closed. | file descriptors |
| | At `connections_max`, an idle one goes, or one of the largest caller, or the new one. | file descriptors |
| | A connection is not read beyond `requests_in_flight_max`. | memory |
| | Few bulk senders are read in each iteration of the loop. | the event loop |
| | A caller's requests get a time budget in each iteration. | other callers |
| slow_clients.py | Incomplete messages and unread replies have timeouts and shared budgets. | memory |
| payment_priority.py | A connection rests after a long step, and a huge request waits for the one before. | payments |
| | Queries run in shorter slices while the log grows. | payments |
| queries/reads.py | Reads beyond `queue_requests_max`, or too many bytes of them, are refused. | memory |
| queries/change_feed.py | Long polls beyond `queue_requests_max` are refused. | memory |
| server/service.py | A query is refused while its connection has many unsent replies. | memory |
| query_memory.py | A heavy query is refused before a step for which free memory is short. | memory |
| query_scheduler.py | Only a few heavy queries of a caller run at once. | memory, other callers |
| | Queries pause briefly after a slice that ran over. | payments |
| writes/admission.py | Writes are refused if too many wait for their checks. | memory |
| writes/read_ahead.py | A large write waits while its old rows are read. | payments |
| writes/deadlines.py | A write is refused if its caller will have given up. | the log |
| write_queue.py | A write is refused if the queue, or its caller's share, is full. | memory, other callers |
| | A caller's large writes rest after a slow command. | other writers |
| | Much metadata waits while much is unsealed, and is refused if memory is short. | memory |
| | A retry waits for its copy in flight. | the log, slow links |
| writes/group_commit.py | Nothing is logged behind an overdue command. | the log |
| | Only a few small writes pass while sealing is behind. | memory |
| | Small writes overtake large ones. | payments |
| replica/sealer.py | A node stops applying while too much is unsealed. | memory |

Several controls share the event loop among callers, but each covers another length of step. Slices divide short steps.
The pause follows an overrun of 2 ms, and a rest follows a step of over 10 ms. The budget covers the requests that
arrive before any of them is known to be costly. Likewise, writes are slowed while sealing is behind so that a leader
rarely has to stop applying, which stops all payments.

Before you add or remove a control, run `raftpay sim --fleet`, `python -m bench.fleet` and `make bench-costs` with and
without it. Check that the load makes the control act at all: most limits on memory and connections need more load.
"""
