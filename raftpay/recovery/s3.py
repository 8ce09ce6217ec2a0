"""Backups in an S3 bucket, of AWS or any other store that speaks S3.

Credentials, region and endpoint come from the usual environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
AWS_REGION, AWS_ENDPOINT_URL. Objects are small enough (objects.py) to be sent in one request each.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError

from raftpay.errors import ConfigError, StorageError
from raftpay.recovery.threads import side_by_side

# For 8 MiB over a slow link.
_REQUEST_TIMEOUT_S: Final = 60
_CONNECT_TIMEOUT_S: Final = 5
_RETRIES_MAX: Final = 2
# By what an error contains.
_ADVICE: Final = {
    "builder error": "If the endpoint is http://, use https://, or set AWS_ALLOW_HTTP=true if you trust the network",
    "/latest/api/token": "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY: this machine has no credentials of its own",
}

_Answer = TypeVar("_Answer")


class BucketStore:
    """The objects below a prefix of a bucket."""

    def __init__(self, bucket: str, prefix: str) -> None:
        """Raises ConfigError."""
        self._url = f"s3://{bucket}/{prefix}"
        try:
            self._store = obstore.store.S3Store(
                bucket,
                prefix=prefix or None,
                client_options={
                    "allow_http": os.environ.get("AWS_ALLOW_HTTP", "").lower() == "true",
                    "timeout": timedelta(seconds=_REQUEST_TIMEOUT_S),
                    "connect_timeout": timedelta(seconds=_CONNECT_TIMEOUT_S),
                },
                retry_config={"max_retries": _RETRIES_MAX, "retry_timeout": timedelta(seconds=_REQUEST_TIMEOUT_S)},
            )
        except BaseError as error:
            raise ConfigError(f"{self._url}: {_reason(error)}") from error

    def put_new(self, name: str, data: bytes) -> bool:
        with self._mapped(f"writing {name}"):
            try:
                _wait(lambda: obstore.put(self._store, name, data, mode="create"))
            except AlreadyExistsError:
                return False
            return True

    def get(self, name: str) -> bytes | None:
        with self._mapped(f"reading {name}"):
            try:
                return _wait(lambda: bytes(obstore.get(self._store, name).bytes()))
            except FileNotFoundError:
                return None

    def has(self, name: str) -> bool:
        with self._mapped(f"looking for {name}"):
            try:
                _wait(lambda: obstore.head(self._store, name))
            except FileNotFoundError:
                return False
            return True

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        def pages() -> dict[str, int]:
            found = dict[str, int]()
            for page in obstore.list(
                self._store, folder, offset=f"{folder}/{after}" if after else None, chunk_size=1000
            ):
                found |= {each["path"].removeprefix(f"{folder}/"): each["size"] for each in page}
                if limit is not None and len(found) >= limit:
                    break
            return dict(sorted(found.items())[:limit])

        with self._mapped(f"listing {folder}"):
            return _wait(pages)

    def remove(self, name: str) -> None:
        with self._mapped(f"removing {name}"):
            _wait(lambda: obstore.delete(self._store, name))

    def check(self) -> None:
        self.has("any/name")

    @contextmanager
    def _mapped(self, doing: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            raise StorageError(f"{doing} in {self._url}: {_reason(error)}") from error


def _wait(request: Callable[[], _Answer]) -> _Answer:
    """The answer to a request, which another thread sends: the library does not notice Ctrl-C before it has one."""
    return side_by_side(lambda _: request(), [None])[0]


def _reason(error: Exception) -> str:
    """What a person needs of the library's report: its first paragraph."""
    reason = str(error).partition("\n\n")[0].strip()
    return reason + next((f". {advice}" for sign, advice in _ADVICE.items() if sign in reason), "")
