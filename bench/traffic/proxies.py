"""Runs nginx or HAProxy with the shipped configuration, in which only addresses, certificates and the limit change."""

import contextlib
import getpass
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftpay.local.ports import LOOPBACK, free_ports

_DEPLOY: Final = Path(__file__).parents[2] / "deploy"
_PROGRAMS: Final = Path(sys.prefix, "programs/bin")
# The shipped limit on the requests in progress at one gateway. Both proxies take 0 for none.
REQUESTS_MAX: Final = 1000
_CONNECTIONS_MAX: Final = 8000


@contextlib.contextmanager
def proxy(name: str, folder: Path, gateways: tuple[int, int], requests_max: int = REQUESTS_MAX) -> Iterator[int]:
    """Yield the port of a proxy in front of these two ports. All use the files `crt` and `key` in the folder."""
    (port,) = free_ports(1)
    changes = {f"gateway{number}:7300": f"{LOOPBACK}:{one}" for number, one in enumerate(gateways, 1)}
    if name == "nginx":
        changes[f"max_conns={REQUESTS_MAX // 2}"] = f"max_conns={(requests_max + 1) // 2}"
    else:
        changes[f"maxconn {REQUESTS_MAX}"] = f"maxconn {requests_max}"
    arguments = {"nginx": _nginx, "haproxy": _haproxy}[name](folder, port, changes)
    # NGINX_PROGRAM or HAPROXY_PROGRAM names another release to try.
    program = os.environ.get(f"{name.upper()}_PROGRAM") or _PROGRAMS / name
    with subprocess.Popen([program, *arguments], cwd=folder) as process:
        try:
            while not _is_listening(port):
                assert process.poll() is None, f"{name} has not started"
                time.sleep(0.02)
            yield port
        finally:
            process.kill()


def _nginx(folder: Path, port: int, changes: dict[str, str]) -> list[str]:
    files = {"/etc/nginx/raftpay/site.": "", "/etc/nginx/raftpay/gateways-ca.": ""}
    text = _changed("nginx.conf", changes | files | {"listen 443": f"listen {LOOPBACK}:{port}"})
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; master_process off; user {getpass.getuser()}; pid pid; error_log error.log;"
    events = f"events {{ worker_connections {_CONNECTIONS_MAX}; }}"
    (folder / "nginx.conf").write_text(f"{main} {events} http {{ access_log off; {folders}\n{text} }}")
    return ["-p", str(folder), "-c", "nginx.conf"]


def _haproxy(folder: Path, port: int, changes: dict[str, str]) -> list[str]:
    files = {"/etc/haproxy/raftpay/site.": "", "/etc/haproxy/raftpay/gateways-ca.": ""}
    text = _changed("haproxy.cfg", changes | files | {"bind :443": f"bind {LOOPBACK}:{port}"})
    (folder / "pem").write_text((folder / "crt").read_text() + (folder / "key").read_text())
    (folder / "haproxy.cfg").write_text(f"global\n    nbthread 1\n{text}")
    return ["-db", "-f", "haproxy.cfg"]


def _changed(name: str, changes: dict[str, str]) -> str:
    text = (_DEPLOY / name).read_text()
    for shipped, here in changes.items():
        assert shipped in text, shipped
        text = text.replace(shipped, here)
    return text


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0
