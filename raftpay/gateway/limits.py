"""The gateway's limits. Each holds for one worker. docs/guides/http.md states them."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Limits:
    """body_bytes_max: of one account, transfer or transaction. bulk_bytes_max: of a batch or an ISO 20022 message.

    held_bytes_max: of the bodies of all requests in progress, and of unread replies.
    body_s_max: for a body to arrive.
    idle_s_max: for the head of the next request to arrive. Proxies commonly reuse a connection for 60 s.
    deadline_s: for the cluster to answer. wait_s_max: of a long poll; the most that a caller may ask for.
    connections_max: also of requests in progress, which may outlast their connections.
    clients_max: native clients, each with a connection to some nodes: two for a token that reads and writes.
    failed_logins_max: wrong tokens from one address within failed_logins_s that get 401, and not 429.
    failed_login_pause_s: after a wrong token (logins.py).
    """

    body_bytes_max: int = 256 * 1024
    bulk_bytes_max: int = 8 * 1024 * 1024
    held_bytes_max: int = 128 * 1024 * 1024
    body_s_max: float = 20.0
    idle_s_max: float = 75.0
    deadline_s: float = 10.0
    wait_s_max: float = 60.0
    connections_max: int = 10_000
    clients_max: int = 256
    failed_logins_max: int = 10
    failed_logins_s: float = 60.0
    failed_login_pause_s: float = 0.05
