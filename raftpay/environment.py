"""Finds the cluster file and the certificate from the environment, for the command line and for `Client.from_env`."""

import os
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError

# The directory in which `raftpay up` keeps a local cluster, unless it is given another.
DATA_DEFAULT: Final = "raftpay-data"
CONFIG_NAME: Final = "cluster.toml"
# `raftpay up` writes its gateway's URL into this file, beside the cluster file. So the file's presence also shows that
# `raftpay up` has run that cluster.
GATEWAY_URL_NAME: Final = "gateway.url"


def path_in_variable(name: str) -> Path | None:
    """Return the path in an environment variable, or None if the variable is unset or empty."""
    value = os.environ.get(name)
    return Path(value) if value else None


def default_config_path(advice: str) -> Path:
    """Return ./cluster.toml, or else ./raftpay-data/cluster.toml.

    Raises ConfigError if neither exists. Its message includes `advice`, which says how the caller can name a cluster.
    """
    candidates = [Path(CONFIG_NAME), Path(DATA_DEFAULT, CONFIG_NAME)]
    try:
        for path in candidates:
            if path.is_file():
                return path
        folder = os.getcwd()
    except OSError as error:
        raise ConfigError(f"no cluster is given, and none can be looked for here ({error}): {advice}") from error
    raise ConfigError(
        f"no cluster is given, and neither {candidates[0]} nor {candidates[1]} exists in {folder}: "
        f"{advice}, or start a local cluster with `raftpay up`"
    )


def check_default_certificate(default: Path | None) -> Path | None:
    """Return `default`, the certificate that the cluster file names, or None for a cluster without TLS.

    Raises ConfigError if $RAFTPAY_CERTIFICATE is set but empty, rather than silently acting with the default
    certificate's identity.
    """
    if default is not None and os.environ.get("RAFTPAY_CERTIFICATE") == "":
        raise ConfigError(f"RAFTPAY_CERTIFICATE is empty. Set it, or unset it to act as {default.name}")
    return default
