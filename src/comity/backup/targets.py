"""Backup targets: stores of named objects, each written atomically."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import unquote, urlsplit

from comity.backup.errors import BackupError, TargetError, explain_denial
from comity.security.redaction import redact_url
from comity.system.files import (
    DRAFT_SUFFIX,
    make_directory,
    replace_file,
)


class Target(Protocol):
    """An object store that holds a backup. Its methods raise `TargetError`."""

    url: str

    def put(self, name: str, data: bytes) -> None:
        """Store an object durably."""

    def get(self, name: str) -> bytes | None:
        """Return an object, or None if it does not exist."""

    def get_start(self, name: str, size: int) -> bytes | None:
        """Return at most the first `size` bytes of an object, or None if it does not exist."""

    def sizes(self) -> dict[str, int]:
        """Return the size of every object, by name."""

    def delete(self, names: Sequence[str]) -> None:
        """Remove objects."""


@contextmanager
def _as_target_error(url: str, *errors: type[Exception]) -> Iterator[None]:
    errors += (OSError,)
    try:
        yield
    except errors as error:
        raise TargetError(f"{url} cannot be used: {_reason(error)}") from error


def _reason(error: Exception) -> str:
    """Return an error as one line. A store's own code and message, which end its text, come first."""
    if isinstance(error, PermissionError) and error.filename:
        return explain_denial(Path(error.filename))
    text = getattr(error, "strerror", None) or str(error).partition("\n\nDebug source:")[0]
    summary, *body = re.split(r"(?=<\?xml|<Error>)", text, maxsplit=1)
    fields = re.findall(r"<(?:Code|Message)>([^<]*)", "".join(body))
    return " ".join(": ".join(part.rstrip(".: \ufeff") for part in [*fields, summary]).split())[:500]


class Folder:
    """A target in a local directory.

    The first write creates the directory. A later one creates it again only on the same file system, because
    its disk may have been unmounted.
    """

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.url = self.path.as_uri()
        self._device: int | None = None

    def put(self, name: str, data: bytes) -> None:
        with _as_target_error(self.url):
            if self._device is None or (
                not self.path.exists() and self.path.parent.stat().st_dev == self._device
            ):
                make_directory(self.path, 0o700)
                self._device = self.path.stat().st_dev
            replace_file(self.path / name, data)

    def get(self, name: str) -> bytes | None:
        return self.get_start(name, -1)

    def get_start(self, name: str, size: int) -> bytes | None:
        with _as_target_error(self.url):
            try:
                with (self.path / name).open("rb") as file:
                    return file.read(size)
            except (FileNotFoundError, NotADirectoryError):
                return None

    def sizes(self) -> dict[str, int]:
        """Return the sizes of all files except unfinished writes."""
        found = {}
        with _as_target_error(self.url):
            for name in os.listdir(self.path) if self.path.exists() else ():
                if not name.endswith(DRAFT_SUFFIX):
                    with suppress(FileNotFoundError):  # The backup process has just deleted it.
                        found[name] = (self.path / name).stat().st_size
        return found

    def delete(self, names: Sequence[str]) -> None:
        with _as_target_error(self.url):
            for name in names:
                (self.path / name).unlink(missing_ok=True)


class Bucket:
    """A target in S3, Google Cloud Storage or Azure, using obstore and each provider's usual credentials."""

    def __init__(self, url: str) -> None:
        try:
            from obstore.exceptions import BaseError
            from obstore.store import from_url
        except ImportError:
            raise BackupError(f"{url} requires comity's 'backup' extra: pip install obstore") from None
        self.url, self._errors = url, (BaseError, ValueError)
        endpoint = os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        with _as_target_error(url, *self._errors):
            self._store: Any = from_url(
                url,
                client_options={"allow_http": endpoint.startswith("http://"), "timeout": "2m"},
                retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
            )

    def put(self, name: str, data: bytes) -> None:
        """Upload an object in a single request."""
        with _as_target_error(self.url, *self._errors):
            self._store.put(name, data, use_multipart=False)

    def get(self, name: str) -> bytes | None:
        return self._read(lambda: self._store.get(name).bytes())

    def get_start(self, name: str, size: int) -> bytes | None:
        return self._read(lambda: self._store.get_range(name, start=0, end=size))

    def _read(self, request: Callable[[], Any]) -> bytes | None:
        with _as_target_error(self.url, *self._errors):
            try:
                return bytes(request())
            except FileNotFoundError as error:
                if re.search("<Code>(NoSuchBucket|ContainerNotFound)<", str(error)):
                    raise
                return None

    def sizes(self) -> dict[str, int]:
        with _as_target_error(self.url, *self._errors):
            return {each["path"]: each["size"] for page in self._store.list(chunk_size=1000) for each in page}

    def delete(self, names: Sequence[str]) -> None:
        with _as_target_error(self.url, *self._errors):
            self._store.delete(list(names))


def target_at(url: str) -> Target:
    """Return the target for a URL or path. Raises `BackupError`."""
    path = local_path_of(url)
    return Bucket(url.rstrip("/")) if path is None else Folder(path)


def local_path_of(url: str) -> Path | None:
    """Return the directory that a target's URL names, or None for a bucket. Raises `BackupError`."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise BackupError(f"{redact_url(url)} is not a valid URL") from None
    if parts.password or parts.query:
        raise BackupError(
            "set credentials and endpoints in environment variables, such as AWS_ENDPOINT_URL, not in the URL"
        )
    if parts.scheme in ("s3", "gs", "az", "abfs", "abfss"):
        return None
    if parts.scheme not in ("", "file") or parts.netloc not in ("", "localhost") or not parts.path:
        raise BackupError(
            f"unsupported target {redact_url(url)!r}; use file:///PATH, s3://BUCKET/PREFIX, gs://... or "
            "az://..."
        )
    return Path(unquote(parts.path) if parts.scheme else url)
