"""Sends quick, blocking requests to a single node, with one attempt and a short timeout.

This is for supervisors, status tables and checks, which query every node separately and treat silence as a result.
Programs that want an answer from the cluster use `raftpay.client`. In all functions, `certificate` is the caller's
client certificate, as in `raftpay.Client`, or None without TLS.

`call` returns a node's raw response, `ask` its decoded result, and `probe` its status. The functions named `…_problem`
implement the liveness and readiness checks. They return a sentence for the operator, or "" if the check passes.
"""

__lazy_modules__ = ["raftpay.health.status_checks", "raftpay.support.wire.tls", "ssl"]

import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from raftpay.errors import ConfigError, ProtocolError
from raftpay.health.status_checks import why_not_ready
from raftpay.model.protocol import LookupRequest, NodeStatus, Operation, Operations, Request, Token
from raftpay.support.wire.names import dns_problem
from raftpay.support.wire.rpc import RpcDecoder, RpcResponse, decode_value, encode_request
from raftpay.support.wire.sockets import connect
from raftpay.support.wire.tls import client_tls, explain

TIMEOUT_S: Final = 1.0
LONG_TIMEOUT_S: Final = 10.0
ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
_RECEIVE_BYTES: Final = 64 * 1024
# A connection has only one request in flight, so all requests can have the same id.
_MESSAGE_ID: Final = 1
# A node returns this error code when the caller lacks permission, so a retry would not help.
_FORBIDDEN: Final = "forbidden"
_PAUSE_S: Final = 0.1
_SILENT: Final = (
    "it does not answer. Read its log; if it is not running, start it with `raftpay node run`, or under `raftpay up`, "
    "with `raftpay local start`"
)


def probe(address: str, *, timeout_s: float = TIMEOUT_S, certificate: Path | None = None) -> NodeStatus | None:
    """Return the status of the node at "host:port", or None if the node does not answer in time."""
    return ask(address, Operations.status, Request(), timeout_s=timeout_s, certificate=certificate)


def is_serving(address: str, *, timeout_s: float = TIMEOUT_S, certificate: Path | None = None) -> bool:
    """Return whether this node answers a linearizable read, which proves that a leader has a majority."""
    answer = ask(address, Operations.lookup_accounts, LookupRequest([]), timeout_s=timeout_s, certificate=certificate)
    return answer is not None


def is_listening(address: str) -> bool:
    """Return whether anything accepts TCP connections at this address. No certificate is needed."""
    try:
        connect(address, timeout_s=TIMEOUT_S).close()
    except OSError:
        return False
    return True


def _describe_silence(address: str) -> str:
    problem = dns_problem(address)
    return f"it does not answer, and {problem}. Check the name servers" if problem else _SILENT


def _identify(address: str, timeout_s: float, certificate: Path | None) -> NodeStatus | str | None:
    """Return the status of the node at this address, or why it gives none, or None if nothing answers at all.

    If our certificate is unusable, the request is sent as plain text, which a node with TLS answers with an alert.
    """
    try:
        try:
            answer = call(address, Operations.status, Request(), timeout_s=timeout_s, certificate=certificate)
        except ConfigError:
            answer = call(address, Operations.status, Request(), timeout_s=timeout_s)
        if answer is None:
            return None
        if answer.error is not None:
            return f"{address} refuses: {answer.error.message}"
        return decode_value(Operations.status.reply_decoder, answer.result)
    except ProtocolError as error:
        return str(error)


@dataclass(slots=True)
class NamedNode:
    """Checks the liveness or readiness of one named node, which may be at any of `addresses`.

    An answer from another node does not count.
    """

    name: str
    # None if the cluster file cannot be read.
    cluster_id: str | None
    addresses: Sequence[str]
    # Why the last liveness check could not tell which node had answered, or "".
    doubt: str = ""

    def liveness_problem(self, *, timeout_s: float, certificate: Path | None) -> str:
        """Return why the node fails a liveness check, or "".

        An answer that names no node passes the check, for example a rejection of our certificate. Such a problem
        affects all nodes alike, so a failed check would restart the whole cluster.
        """
        answers = self._ask(timeout_s, certificate)
        if self._try_find(answers) is not None:
            return ""
        self.doubt = next((answer for answer in answers.values() if isinstance(answer, str)), "")
        return "" if self.doubt else self._describe_absence(answers)

    def readiness_problem(self, *, timeout_s: float, certificate: Path | None) -> str:
        """Return why the node is not ready, or "". Raises ConfigError if our certificate is unusable."""
        if certificate is not None:
            # Load the certificate only to raise its error, which `_identify` would suppress.
            client_tls(certificate)
        answers = self._ask(timeout_s, certificate)
        address = self._try_find(answers)
        if address is None:
            return self._describe_absence(answers)
        return readiness_problem(address, timeout_s=timeout_s, certificate=certificate)

    def _ask(self, timeout_s: float, certificate: Path | None) -> dict[str, NodeStatus | str | None]:
        addresses = {address: address for address in self.addresses}
        return ask_all(addresses, lambda address: _identify(address, timeout_s, certificate))

    def _try_find(self, answers: Mapping[str, NodeStatus | str | None]) -> str | None:
        """Return the address at which the node has answered, or None.

        A standby may have the same cluster id and node names as its primary, but it has another founding id, which a
        status calls `founding_id`. If both answer, the order of the addresses decides which one is meant: after the
        primary's n1, the standby's n3 does not count as n3. A node that has no founding id yet reports 0, and counts.
        """
        founding_id = 0
        for address, status in answers.items():
            if isinstance(status, NodeStatus) and self.cluster_id in (None, status.cluster_id):
                founding_id = founding_id or status.founding_id
                if status.name == self.name and status.founding_id in (0, founding_id):
                    return address
        return None

    def _describe_absence(self, answers: Mapping[str, NodeStatus | str | None]) -> str:
        """Return a message that says what answered instead of the node, if anything did."""
        reasons = []
        for address, answer in answers.items():
            if isinstance(answer, NodeStatus):
                reasons.append(f"another node answers at {address}: {answer.name} of {answer.cluster_id}")
            elif answer is not None:
                reasons.append(answer)
        silent = [address for address, answer in answers.items() if answer is None]
        return "; ".join([*reasons, *map(_describe_silence, silent[:1])])


def catch_up_problem(
    address: str, *, timeout_s: float, certificate: Path | None = None, needs_history: bool = True
) -> str:
    """Return why this node has not caught up, or "" if it is a member, knows a leader and has applied all commits.

    With `needs_history`, it must also have all sealed history.
    """
    try:
        status = probe(address, timeout_s=timeout_s, certificate=certificate)
        if status is None:
            return _describe_silence(address)
        # `is_serving` proves that the node is current: it sends a linearizable read, which a lagging node delays.
        is_member = status.is_voter or status.is_spare
        is_current = is_member and is_serving(address, timeout_s=timeout_s, certificate=certificate)
    except ProtocolError as error:
        return str(error)
    # A node reports `history` as None when it has all sealed history.
    why = why_not_ready(status if needs_history else replace(status, history=None), is_current=is_current)
    # If the node is fetching a snapshot or history, say how far it has got.
    if why and status.catch_up is not None:
        why = f"it {status.catch_up.progress}"
    elif why and status.history is not None:
        why += f" ({status.history.progress})"
    if not why:
        return ""
    # `waits_for` is the node's own account of what keeps it from taking part in the cluster, and of what to do.
    return status.waits_for or f"{why}. Wait, with --deadline, or run `raftpay status`"


def readiness_problem(address: str, *, timeout_s: float, certificate: Path | None = None) -> str:
    """Return why this node is not ready, or "" if it is.

    A node is ready if it has caught up and, if its ledger is open, the leader takes payments.
    """
    if problem := catch_up_problem(address, timeout_s=timeout_s, certificate=certificate):
        return problem
    try:
        status = probe(address, timeout_s=timeout_s, certificate=certificate)
        if status is None:
            return _describe_silence(address)
        if not status.epoch.is_open:
            return ""
        leader: NodeStatus | None = status
        if status.role != "leader" and status.leader_address:
            leader = probe(status.leader_address, timeout_s=timeout_s, certificate=certificate)
    except ProtocolError as error:
        return str(error)
    if leader is None or leader.role != "leader" or leader.cluster_id != status.cluster_id:
        where = f" ({status.leader} at {status.leader_address})" if status.leader_address else ""
        return f"no leader{where} confirms that it takes payments. Run `raftpay status`"
    if leader.refusal:
        return f"the leader {leader.name} takes no payments: {leader.refusal}. See `raftpay status`"
    return ""


def wait_for(problem_of: Callable[..., str], *subject: str, deadline_s: float, certificate: Path | None = None) -> str:
    """Call `problem_of(*subject)` until it reports no problem or the deadline passes. Returns the last problem.

    `subject` is the address, for a check that takes one. The result is "" if the check has passed.
    """
    deadline = time.monotonic() + deadline_s
    while problem := problem_of(*subject, timeout_s=min(TIMEOUT_S, deadline_s), certificate=certificate):
        if time.monotonic() + _PAUSE_S > deadline:
            break
        time.sleep(_PAUSE_S)
    return problem


def ask[RequestType: Request, Reply](
    address: str,
    operation: Operation[RequestType, Reply],
    request: RequestType,
    *,
    timeout_s: float,
    certificate: Path | None = None,
) -> Reply | None:
    """Send one request and return the decoded result, or None if the node is unreachable, slow or refuses for now.

    Raises the same errors as `call`, and ProtocolError if the caller is not permitted to make this request.
    """
    answer = call(address, operation, request, timeout_s=timeout_s, certificate=certificate)
    if answer is None:
        return None
    if answer.error is not None:
        if answer.error.code == _FORBIDDEN:
            raise ProtocolError(f"{address} refuses: {answer.error.message}")
        return None
    return decode_value(operation.reply_decoder, answer.result)


def call[RequestType: Request](
    address: str,
    operation: Operation[RequestType, Any],
    request: RequestType,
    *,
    timeout_s: float,
    certificate: Path | None = None,
) -> RpcResponse | None:
    """Send one request and return the raw response, or None if there is no connection or no answer in time.

    Raises ProtocolError if the listener is not a node of this release, or if either side rejects the other's
    certificate or token. Raises ConfigError if our own certificate cannot be used.
    """
    tls = None if certificate is None else client_tls(certificate)
    try:
        with connect(address, timeout_s=timeout_s, tls=tls) as connection:
            # The timeout starts only now, because resolving the host name alone may have taken longer than `timeout_s`.
            deadline = time.monotonic() + timeout_s
            if tls is not None and tls.token:
                answer = _response(connection, Operations.log_in, Token(str(tls.token)), deadline)
                if answer is None:
                    return None
                if answer.error is not None:
                    raise ProtocolError(f"{address} refuses: {answer.error.message}")
            return _response(connection, operation, request, deadline)
    except ssl.SSLEOFError, ssl.SSLZeroReturnError:
        return None
    except ssl.SSLError as error:
        raise ProtocolError(f"no secure connection to {address}: {explain(error)}") from error
    except OSError:
        return None


def _response[RequestType: Request](
    connection: socket.socket, operation: Operation[RequestType, Any], request: RequestType, deadline: float
) -> RpcResponse | None:
    """Send a request on an open connection and return the response, or None if the connection closes first."""
    received = RpcDecoder(ANSWER_BYTES_MAX)
    connection.sendall(encode_request(_MESSAGE_ID, operation.name, request))
    while data := connection.recv(_RECEIVE_BYTES):
        for message in received.feed(data):
            if not isinstance(message, RpcResponse):
                raise ProtocolError(f"the node sent a request, expected the response to {operation.name}")
            return message
        # Keep the timeout above zero even after the deadline, because zero would make the socket non-blocking.
        connection.settimeout(max(0.001, deadline - time.monotonic()))
    return None


def ask_all[T](addresses: Mapping[str, str], query: Callable[[str], T]) -> dict[str, T]:
    """Call `query` for all addresses in parallel, and return the results under the same names, in the same order."""
    with ThreadPoolExecutor(max_workers=max(1, len(addresses))) as threads:
        return dict(zip(addresses, threads.map(query, addresses.values()), strict=True))
