"""A real PostgreSQL server with default settings, on a free loopback port."""

import contextlib
import tempfile
from pathlib import Path
from uuid import uuid4

from bench.postgres.database import Database


@contextlib.contextmanager
def running_postgres(settings=""):
    # Not below pytest's folder, which the user `nobody` cannot enter.
    with tempfile.TemporaryDirectory(prefix="raftpay-postgres-") as folder, contextlib.ExitStack() as stack:
        Path(folder).chmod(0o755)
        server = Database(Path(folder, "server"), stack)
        server.start_primary(settings)
        yield server


def new_database(server):
    """Return the URL of a new database."""
    name = f"test_{uuid4().hex}"
    server.sql(f"CREATE DATABASE {name}")
    return server.url(name)
