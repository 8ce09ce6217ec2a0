"""The former name of `raftpay.payment_files`, which programs may still import."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftpay.payment_files import *  # noqa: F403
else:
    from raftpay.payment_files import __all__, __dir__, __getattr__  # noqa: F401

# With a path this module counts as a package, so Python asks former_paths.py for the modules that the package had.
__path__: list[str] = []
