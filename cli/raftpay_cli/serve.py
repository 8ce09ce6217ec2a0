"""`raftpay serve`: the HTTP gateway. raftpay.gateway does the work."""

import sys
from pathlib import Path

import click

from raftpay.addresses import split_address
from raftpay.gateway import server
from raftpay.gateway.gateway import Options
from raftpay.gateway.limits import Limits
from raftpay_cli.command import Command, lineage_option, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit
from raftpay_cli.settings import Settings

_FILE = click.Path(path_type=Path, dir_okay=False, exists=True)


@click.command(cls=Command)
@click.option("--listen", default="127.0.0.1:7300", show_default=True, metavar="HOST:PORT", help="Where to serve.")
@click.option(
    "--workers", type=click.IntRange(1, 256), default=1, show_default=True, help="Processes; one uses a core."
)
@click.option("--tls-cert", type=_FILE, help="The certificate chain for HTTPS, in PEM. Required off loopback.")
@click.option("--tls-key", type=_FILE, help="Its key.")
@lineage_option
@pass_settings
def serve(
    settings: Settings, *, listen: str, workers: int, tls_cert: Path | None, tls_key: Path | None, lineage: int
) -> int:
    """Serve the HTTP API under /v1, its description at /docs, and the dashboard at /.

    The gateway has no state and no rights: callers send bearer tokens, and the nodes judge them. Of the cluster's
    certificates it needs only nodes-ca.crt (`--certificate PATH/nodes-ca.crt`). A cluster without TLS has no tokens,
    and is served on loopback only. Run as many gateways as you like. SIGTERM or Ctrl-C stops it once the requests
    in progress have their answers.
    """
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise click.BadParameter(
            f"found {listen!r}, expected HOST:PORT, such as 127.0.0.1:7300", param_hint="--listen"
        ) from error
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key go together: give both")
    tls = server.tls_context(tls_cert, tls_key) if tls_cert and tls_key else None
    addresses = list(settings.named_addresses().values())
    options = Options(
        addresses, server.nodes_ca_of(settings.certificate()), lineage, Limits(deadline_s=settings.deadline_s)
    )
    with server.listen(host, port, options, has_https=tls is not None) as listener:
        url = server.url_of(listener, has_https=tls is not None)
        emit({"url": url}, is_json=settings.is_json, table=lambda: [f"serving {url} (API: {url}/docs)"])
        sys.stdout.flush()
        server.serve(options, listener, tls, workers=workers)
    return ExitCode.OK
