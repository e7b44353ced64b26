"""The files by which a follower is found while it runs, and knows after a crash that it may resume.

Each destination and selection has a marker, a lock and a control socket. The marker of a finished import
stays until a cutover back, so that a follower that is started again by mistake cannot undo the writes that
were made after the cutover. A standby needs no such marker, because its nodes remember the promotion.
See `cutover_record` for what protects a destination from other machines.
"""

import fcntl
import json
import os
import shutil
import socket
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from comity.ops.errors import CommandError
from comity.ops.login import current
from comity.ops.redis_connection import resolve_url
from comity.security.redaction import redact_url
from comity.system.files import (
    make_directory,
    replace_file,
    state_directory,
    sync_directory,
)

TEMPORARY_PREFIX = "comity-follow-"


class Side(NamedTuple):
    """A source or a destination."""

    url: str
    """As the operator gave it, without passwords."""
    addresses: list[str]
    """The result of `addresses_of` for all its known servers, or the URL of a backup."""
    members: Sequence[str] = ()
    """The addresses that a comity cluster gives for its nodes. Another cluster may give the same."""

    def overlaps(self, other: Side) -> bool:
        """Return whether two sides seem to have a server in common."""
        return not {*self.addresses, *self.members}.isdisjoint(other.addresses) or not set(
            self.addresses
        ).isdisjoint(other.members)

    def is_same(self, other: Side) -> bool:
        """Return whether two sides were reached at a common address."""
        return not set(self.addresses).isdisjoint(other.addresses)


class Marker(NamedTuple):
    """Describes a follower that has started."""

    source: Side
    destination: Side
    match: str = "*"
    databases: list[int] | None = None
    """The selected database's numbers in the source and in the destination, or None for all."""
    pid: int = 0
    lift_command: str = ""
    way_back: str = ""
    """The command that imports in the other direction, if there is one."""
    is_standby: bool = False
    temporary_directory: str = ""
    is_finished: bool = False
    has_source_lost_keys: bool = False
    """Whether that ended the import, instead of a cutover."""

    @property
    def destination_database(self) -> int | None:
        """The only database that the follower writes, if there is only one."""
        return self.databases[1] if self.databases else None

    def shares_keys(self, database: int | None, match: str) -> bool:
        """Return whether a selection certainly overlaps this one. Two different patterns may be disjoint."""
        own = self.destination_database
        return (None in (own, database) or own == database) and (
            "*" in (self.match, match) or self.match == match
        )


def addresses_of(servers: Iterable[tuple[str, int]]) -> list[str]:
    """Return the IP addresses and ports of servers, so that two spellings of one host are equal."""
    found = set()
    for host, port in servers:
        try:
            found |= {f"{each[4][0]}:{port}" for each in socket.getaddrinfo(host, port)}
        except OSError, UnicodeError:
            found.add(f"{host}:{port}")
    return sorted(found)


def side_of_destination(url: str) -> Side:
    """Describe the servers that --url names. Raises `ValueError`."""
    hosts = resolve_url(url)
    parts = (host.rpartition(":") for host in hosts)
    shown = (
        url.strip() if url.strip().startswith("redis") and "://" in url else current().url(",".join(hosts))
    )
    return Side(redact_url(shown), addresses_of((host.strip("[]"), int(port)) for host, _, port in parts))


def socket_of(path: Path) -> Path:
    """Return the control socket that belongs to a marker."""
    return path.with_suffix(".socket")


def running() -> dict[Path, Marker]:
    """Return the markers of this user's running followers on this machine."""
    with _directory_locked():
        return {path: marker for path, marker in _markers() if _is_running(path)}


class FollowerLock:
    """The right to be the only follower of a destination and selection. Raises `CommandError`."""

    def __init__(self, wanted: Marker) -> None:
        self._wanted = wanted
        self._outdated: list[tuple[Path, Marker]] = []
        """The markers of crashed followers that must not resume once this one writes."""
        self._reversed: list[Path] = []
        """The markers of finished imports in the other direction, which this one's cutover outdates."""
        self.is_resuming = False
        self.path = _marker_path((wanted.destination.addresses, wanted.match, wanted.destination_database))
        with _directory_locked():
            for path, other in _markers():
                self._consider(path, other)
            self._lock = _try_lock(self.path)
        if self._lock is None:
            raise CommandError("another import --follow into this destination is starting", 2)
        self.temporary_directory = tempfile.mkdtemp(prefix=TEMPORARY_PREFIX)
        """For the local copy. If the follower crashes, the next one deletes it."""

    def _consider(self, path: Path, other: Marker) -> None:
        wanted = self._wanted
        is_rival = other.destination.overlaps(wanted.destination) and other.shares_keys(
            wanted.destination_database, wanted.match
        )
        is_reverse = (
            other.source.overlaps(wanted.destination)
            and other.destination.overlaps(wanted.source)
            and not other.source.overlaps(other.destination)
        )
        if not (is_rival or is_reverse):
            return
        if _is_running(path):
            raise CommandError(
                f"an import from {other.source.url} into {other.destination.url} is still running; "
                f"finish it with `comity cutover --url {other.destination.url}`, or stop it",
                2,
            )
        is_same = (
            (other.match, other.databases, other.is_standby)
            == (wanted.match, wanted.databases, wanted.is_standby)
            and other.source.is_same(wanted.source)
            and other.destination.is_same(wanted.destination)
        )
        if not other.is_finished:
            self._outdated.append((path, other))
            self.is_resuming |= is_same
        elif is_same:
            reason = (
                "stopped because its source had lost keys, and repeating it would delete them here too"
                if other.has_source_lost_keys
                else "has finished with a cutover, and repeating it would undo the destination's later writes"
            )
            raise CommandError(
                f"this import {reason}; if you want that, delete {path} and pass --replace-all", 2
            )
        elif is_reverse and other.match == wanted.match:
            self._reversed.append(path)

    def write_marker(self) -> None:
        """Record that the destination's selected keys belong to this follower."""
        marker = self._wanted._replace(temporary_directory=self.temporary_directory)
        with _directory_locked():
            replace_file(self.path, json.dumps(marker._asdict()).encode())
            for path, other in self._outdated:
                if Path(other.temporary_directory).name.startswith(TEMPORARY_PREFIX):
                    shutil.rmtree(other.temporary_directory, ignore_errors=True)
                if path != self.path:
                    _remove(path)

    def abandon(self) -> None:
        """Withdraw the marker of a follower that has changed nothing, so that none resumes it."""
        if not self.is_resuming:
            with _directory_locked():
                _remove(self.path)

    def finish(self, *, has_source_lost_keys: bool = False) -> None:
        """Record durably that this import must not touch the destination's keys again."""
        marker = self._wanted._replace(is_finished=True, has_source_lost_keys=has_source_lost_keys)
        with _directory_locked():
            if has_source_lost_keys or not marker.is_standby:
                name = marker.source.addresses, marker.databases, self.path.name
                replace_file(_marker_path(name), json.dumps(marker._asdict()).encode())
            for path in self.path, *(() if has_source_lost_keys else self._reversed):
                _remove(path)

    def close(self) -> None:
        """Delete the temporary directory, and release the lock."""
        shutil.rmtree(self.temporary_directory, ignore_errors=True)
        with _directory_locked():
            self.path.with_suffix(".lock").unlink(missing_ok=True)
            if self._lock is not None:
                os.close(self._lock)


def _marker_path(name: object) -> Path:
    return state_directory() / f"follow-{blake2b(repr(name).encode(), digest_size=6).hexdigest()}.json"


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    sync_directory(path.parent)


def _markers() -> Iterator[tuple[Path, Marker]]:
    for path in sorted(state_directory().glob("follow-*.json")):
        with suppress(ValueError, TypeError, KeyError):  # A marker that cannot be read allows nothing.
            fields = json.loads(path.read_bytes())
            sides = {name: Side(*fields[name]) for name in ("source", "destination")}
            yield path, Marker(**fields | sides)


@contextmanager
def _directory_locked() -> Iterator[None]:
    """Exclude other processes, which could mistake a test of a lock for a running follower."""
    make_directory(state_directory(), 0o700)
    descriptor = os.open(state_directory(), os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _try_lock(path: Path) -> int | None:
    """Take a marker's lock and return its descriptor, or None if a follower holds it."""
    descriptor = os.open(path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def _is_running(path: Path) -> bool:
    if (descriptor := _try_lock(path)) is not None:
        path.with_suffix(".lock").unlink()
        os.close(descriptor)
    return descriptor is None
