"""A node's data directory: its identity, its lock, and the segments of its write-ahead log (WAL).

DIR/identity.json   cluster, node ID, format, a unique directory ID and the initial membership
DIR/cluster.key     the secret for peer authentication (`comity.server.peers.cluster_key`)
DIR/lock            flock'ed by the process that uses the directory; holds its pid
DIR/wal/*.wal       the WAL segments
DIR/kept/*.wal      finished segments, for replicas and backups that catch up
DIR/written         the sequence number of a WAL frame that is known to be durable
DIR/state/          the storage engine (RocksDB)
DIR/reserve         the ballast file, released when the disk is full
DIR/keys.json       the encrypted data keys, with encryption at rest (`comity.server.encryption`)
DIR/audit/          the default location of the audit log, if there is one (`comity.server.audit`)
DIR/successor.json  present after a rebuild (`comity.server.replacement`)
DIR/repair.json     present after a repair has begun (`comity.server.disk.repair_files`)
DIR/damaged-N/      the files of node N, which a rebuild replaced
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from comity.server.errors import CorruptDataError, DataDirectoryError
from comity.server.replacement import read_replacement
from comity.store.errors import REBUILD_ADVICE
from comity.system.calls import file_calls, holds_lock_file
from comity.system.files import (
    DRAFT_SUFFIX,
    hand_over,
    make_directory,
    replace_file,
    sync_directory,
)
from comity.system.forks import after_fork

if TYPE_CHECKING:  # Clients import this module to find the local cluster, and must not wait for the node.
    from comity.node.runtime.config import NodeLimits

FORMAT = 1
"""The version of the data directory's layout, which its identity file records."""
_IDENTITY = "identity.json"
_LOCK = "lock"
SCRATCH_PREFIX = ".comity-scratch-"
"""The prefix of the temporary directory in which a restore or recovery builds a node's files."""
BEFORE_RECOVERY_PREFIX = "before-recovery-"
"""The prefix of the directory in which a recovery keeps the old files."""
_SEGMENT_SUFFIX = ".wal"
_SEGMENT_DIGITS = 20
FLUSH_DISK_DIVISOR = 64
"""One flush writes at most about 1/64 of the disk, which keeps compactions small on a small disk."""
LOG_DISK_DIVISOR = 4
"""The WAL takes at most 1/4 of the disk."""


class Bootstrap(NamedTuple):
    """The membership with which a node first started.

    The metadata log records the members only once they change. Until then this record defines them, so that a
    restart with other settings cannot.
    """

    members: str
    """The initial members, in the syntax of the setting `members`."""
    joining: bool
    """Whether the node started outside the cluster and waited to be added."""

    def as_json(self) -> dict[str, Any]:
        """Return the fields under their keys in the identity file."""
        return {"members": self.members, "joining": self.joining}


SINGLE_NODE_BOOTSTRAP = Bootstrap("", joining=False)


def read_bootstrap(path: str, node: int) -> Bootstrap | None:
    """Return the initial membership that a directory records for this node.

    Return None for a new directory, for one from an earlier release that recorded no members, and for one
    that is unreadable or belongs to another node. `DataDirectory` rejects the last two.
    """
    found = identity_of(path)
    try:
        return Bootstrap(str(found["members"]), bool(found["joining"])) if found["node"] == node else None
    except KeyError:
        return None


def identity_of(path: str) -> dict[str, Any]:
    """Return the contents of a directory's identity file, or {} if it is unreadable."""
    try:
        found = json.loads(Path(path, _IDENTITY).read_bytes())
    except OSError, ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def initial_redis_addresses(path: str) -> list[str]:
    """Return the Redis addresses of the initial members that a directory records. During a rebuild, it may
    have only those of the replacement. Raises `CorruptDataError`.
    """
    members = str(identity_of(path).get("members", ""))
    if not members and (replacement := read_replacement(path)):
        members = replacement.members
    return [address for member in members.split(",") if (address := member.partition("/")[2])]


def durable_sequence_in(path: str) -> int:
    """Return the sequence number of a WAL frame that is known to be durable, or 0."""
    try:
        with open(os.path.join(path, "written"), "rb") as file:
            return int(file.read(64))
    except OSError, ValueError:
        return 0


def is_unused(path: str) -> bool:
    """Return whether a directory has no log and no storage engine, as after an interrupted first start."""
    for name in "wal", "state":
        try:
            if os.listdir(os.path.join(path, name)):
                return False
        except FileNotFoundError:
            continue
        except OSError:
            return False
    return not durable_sequence_in(path)


def lock_holder(path: str, lock_name: str = _LOCK) -> int:
    """Return the pid of the process that has a data directory's lock file open, or 0.

    The pid in the file is not enough: it survives a kill, and may have been reused.
    """
    lock = os.path.join(path, lock_name)
    try:
        with open(lock, encoding="ascii") as file:
            process = int(file.read())
            return process if holds_lock_file(process, file.fileno()) else 0
    except OSError, ValueError:
        return 0


class DataDirectory:
    """The open, locked data directory of one node.

    Opening creates the directory if necessary. It fails if the directory is in use, is not comity's, or
    belongs to another node. With `only_reads`, a directory with data stays as it is until `claim`.
    """

    def __init__(
        self,
        path: str,
        cluster: str,
        node: int,
        began: Bootstrap = SINGLE_NODE_BOOTSTRAP,
        *,
        only_reads: bool = False,
    ) -> None:
        self.path = os.path.abspath(path)
        self.wal_path = os.path.join(self.path, "wal")
        self.kept_path = os.path.join(self.path, "kept")
        self.state_path = os.path.join(self.path, "state")
        self.identity_path = os.path.join(self.path, _IDENTITY)
        self.ballast_path = os.path.join(self.path, "reserve")
        self.durable_sequence_path = os.path.join(self.path, "written")
        """The file with the sequence number of a WAL frame that is known to be durable."""
        self._lock_fd = -1
        self._is_claimed = False
        self._completed_identity: dict[str, Any] = {}
        """The identity that `claim` writes, if the stored one lacks the members."""
        self.name = ""
        """A random ID that distinguishes this directory from any other of the same node; "" if an earlier
        release created the directory without one.
        """
        self._create_directory()
        self._reject_non_comity_directory()
        self._lock()
        try:
            self._apply_replacement(node)
            self._check_or_create_identity(cluster, node, began)
            self._make_subdirectories()
            if not only_reads:
                self.claim()
        except BaseException:
            self.close()
            raise

    def claim(self) -> None:
        """Begin to write: record this process in the lock file, and complete the identity."""
        self._is_claimed = True
        try:
            os.ftruncate(self._lock_fd, 0)
            os.pwrite(self._lock_fd, b"%d\n" % os.getpid(), 0)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:  # The pid is only a courtesy.
                raise self._unusable_error(os.path.join(self.path, _LOCK), error) from error
        if self._completed_identity:
            self._write_identity(self.identity_path, self._completed_identity)

    # -- WAL segments

    def segments(self) -> list[tuple[str, bytes]]:
        """Return the name and contents of every WAL segment, oldest first."""
        found = []
        for name in self.segment_names():
            path = os.path.join(self.wal_path, name)
            try:
                with open(path, "rb") as file:
                    found.append((name, file.read()))
            except PermissionError as error:
                raise self._unusable_error(path, error) from error
            except OSError as error:
                raise DataDirectoryError(
                    f"log segment {path} cannot be read: {error.strerror}",
                    f"repair the disk, or {REBUILD_ADVICE}",
                ) from error
        return found

    def durable_sequence(self) -> int:
        """Return the sequence number of a WAL frame that is known to be durable, or 0."""
        return durable_sequence_in(self.path)

    def segment_names(self) -> list[str]:
        """Return the names of the WAL segments, oldest first.

        Raises `DataDirectoryError` if the WAL directory contains any other file.
        """
        names = sorted(os.listdir(self.wal_path))
        for name in names:
            digits = name.removesuffix(_SEGMENT_SUFFIX)
            if name == digits or len(digits) != _SEGMENT_DIGITS or not digits.isdigit():
                raise DataDirectoryError(
                    f"{os.path.join(self.wal_path, name)} is not a log segment",
                    "move it elsewhere; this directory is reserved for the write-ahead log",
                )
        return names

    def truncate(self, segment: str, length: int) -> int:
        """Durably truncate a segment's torn tail, and return the number of bytes removed."""
        path = os.path.join(self.wal_path, segment)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            try:
                before = os.fstat(fd).st_size
                os.ftruncate(fd, length)
                file_calls.fsync(fd)
            finally:
                os.close(fd)
        except OSError as error:
            raise DataDirectoryError(
                f"cannot truncate the torn write at the end of {path}: {error.strerror}"
            ) from error
        return before - length

    def sync_log(self) -> None:
        """Make the recovered log durable.

        A killed process may leave a complete frame that is only in the page cache. Recovery reads that frame
        and the node then acknowledges it, so a later power failure must not remove it. Only the last segment
        can hold such a frame.
        """
        path = self.wal_path
        try:
            for name in self.segment_names()[-1:]:
                path = os.path.join(self.wal_path, name)
                with open(path, "rb") as file:
                    file_calls.fsync(file.fileno())
            sync_directory(self.wal_path)
        except OSError as error:
            raise self._unusable_error(path, error) from error

    def corruption_error(self, segment: str, offset: int, reason: str) -> CorruptDataError:
        """Return the error for corruption in the middle of the WAL."""
        return CorruptDataError(
            f"log segment {os.path.join(self.wal_path, segment)} is corrupt at byte {offset}: {reason}",
            f"later records may hold acknowledged writes, so nothing was changed; {REBUILD_ADVICE}, or "
            "restore a backup if this is a single-node cluster",
        )

    def truncation_error(self, segment: str, reason: str) -> CorruptDataError:
        """Return the error for a WAL that ends before a frame that was known to be durable."""
        return CorruptDataError(
            f"log segment {os.path.join(self.wal_path, segment)} is truncated: {reason}",
            f"acknowledged writes and votes may be lost; {REBUILD_ADVICE}, or, to accept the loss on a "
            f"single-node cluster, remove {self.durable_sequence_path} and restart",
        )

    def fit_limits(self, bounds: NodeLimits) -> NodeLimits:
        """Return the node limits with the WAL, segment and flush sizes lowered to fit the size of
        this disk.
        """
        disk = os.statvfs(self.path)
        size = disk.f_blocks * disk.f_frsize
        return msgspec.structs.replace(
            bounds,
            log_bytes=min(bounds.log_bytes, size // LOG_DISK_DIVISOR),
            segment_bytes=min(bounds.segment_bytes, size // LOG_DISK_DIVISOR // 4),
            flush_bytes=min(bounds.flush_bytes, size // FLUSH_DISK_DIVISOR),
        )

    def close(self) -> None:
        """Unlock the directory. If root has used it, its owner gets the new files."""
        if self._lock_fd >= 0:
            with contextlib.suppress(OSError):
                hand_over(Path(self.path), Path(self.path))
            if self._is_claimed:
                with contextlib.suppress(OSError):
                    os.ftruncate(self._lock_fd, 0)  # Clear the pid, which may soon be reused.
            with contextlib.suppress(OSError):
                fcntl.flock(self._lock_fd, fcntl.LOCK_UN)  # A child may not have given up its copy yet.
            self._close_lock_file()

    def _close_lock_file(self) -> None:
        fd, self._lock_fd = self._lock_fd, -1
        if fd >= 0:
            os.close(fd)

    # -- opening

    def _create_directory(self) -> None:
        try:
            make_directory(self.path, 0o750)
        except (FileExistsError, NotADirectoryError) as error:
            raise DataDirectoryError(
                f"data directory {self.path} is not a directory", "choose another with --data"
            ) from error
        except OSError as error:
            raise DataDirectoryError(
                f"data directory {self.path} cannot be created: {error.strerror}",
                "choose another with --data, or give this user permission to create it",
            ) from error
        if not os.access(self.path, os.R_OK | os.W_OK | os.X_OK):
            raise DataDirectoryError(
                f"data directory {self.path} cannot be written by this user (uid {os.getuid()})",
                "choose another with --data, or change its owner",
            )

    def _reject_non_comity_directory(self) -> None:
        present = sorted(os.listdir(self.path))
        if _IDENTITY in present:
            return
        successor = read_replacement(self.path)
        if successor is not None and not (successor.begun and {"wal", "state"} & set(present)):
            return
        strange = [name for name in present if name not in {_LOCK, _IDENTITY + DRAFT_SUFFIX, "lost+found"}]
        if strange:
            shown = ", ".join(strange[:3]) + (", ..." if len(strange) > 3 else "")
            raise DataDirectoryError(
                f"{self.path} is not a comity data directory: it holds {shown} and no {_IDENTITY}",
                self._advice_for_other_files(strange),
            )

    def _advice_for_other_files(self, names: list[str]) -> str:
        if any(name.startswith(BEFORE_RECOVERY_PREFIX) for name in names):
            return "`comity recover` was interrupted; run it again"
        if any(name.startswith(SCRATCH_PREFIX) for name in names):
            return "a restore into it is running or was interrupted; wait for it, or run it again"
        if nodes := [name for name in names if identity_of(os.path.join(self.path, name))]:
            return f"a node's data is one level down: pass --data {os.path.join(self.path, nodes[0])}"
        if {"wal", "state"} <= set(names):
            return f"it looks like a node's data that has lost that file; put it back, or {REBUILD_ADVICE}"
        return "choose an empty or new directory with --data; to use a backup, run `comity restore`"

    def _lock(self) -> None:
        path = os.path.join(self.path, _LOCK)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        except OSError as error:
            raise self._unusable_error(path, error) from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
            os.close(fd)
            if error.errno not in {errno.EWOULDBLOCK, errno.EACCES}:
                raise self._unusable_error(path, error) from error
            raise DataDirectoryError(
                f"data directory {self.path} is in use by process {holder or 'unknown'}",
                "stop that process, or choose another directory with --data",
            ) from error
        self._lock_fd = fd
        after_fork(self, DataDirectory._close_lock_file)

    def _apply_replacement(self, node: int) -> None:
        """If a rebuild has assigned a new node ID that has not started yet, move the old files aside."""
        successor = read_replacement(self.path)
        if successor is None or successor.begun:
            return
        if successor.node != node:
            raise DataDirectoryError(
                f"data directory {self.path} is being rebuilt",
                f"restart the node with --node {successor.place}",
            )
        try:
            successor.move_old_files_aside(Path(self.path))
        except OSError as error:
            raise self._unusable_error(error.filename or self.path, error) from error

    def _check_or_create_identity(self, cluster: str, node: int, began: Bootstrap) -> None:
        path = self.identity_path
        mine = {"format": FORMAT, "cluster": cluster, "node": node}
        try:
            with open(path, encoding="utf-8") as file:
                text = file.read()
        except FileNotFoundError:
            self.name = secrets.token_hex(16)
            self._write_identity(path, {**mine, "name": self.name, **began.as_json()})
            return
        except OSError as error:
            raise self._unusable_error(path, error) from error
        try:
            found: dict[str, Any] = json.loads(text)
            known = {name: found[name] for name in mine}
        except (ValueError, KeyError, TypeError) as error:
            raise CorruptDataError(
                f"{path} is not a valid node identity file",
                f"if this is the directory of node {node} of cluster {cluster!r}, restore the file as "
                f"{json.dumps(mine)}",
            ) from error
        if known["format"] != FORMAT:
            raise DataDirectoryError(
                f"data directory {self.path} has format {known['format']};"
                f" this version of comity reads {FORMAT}",
                "start it with the version of comity that wrote it",
            )
        if (known["cluster"], known["node"]) != (cluster, node):
            raise DataDirectoryError(
                f"data directory {self.path} belongs to node {known['node']} of cluster {known['cluster']!r},"
                f" not to node {node} of cluster {cluster!r}",
                "choose this node's own directory with --data, or correct --node and --cluster",
            )
        self.name = str(found.get("name", ""))
        if not any(map(os.path.lexists, (self.wal_path, self.state_path, self.durable_sequence_path))):
            # Only the identity file is left, so the peers must not take this for the directory they know.
            self.name = found["name"] = secrets.token_hex(16)
            self._write_identity(path, found)
        # Written by an earlier release, which took the members from the settings at each start.
        if "members" not in found:
            self._completed_identity = {**found, **began.as_json()}

    def _write_identity(self, path: str, identity: dict[str, Any]) -> None:
        try:
            replace_file(path, json.dumps(identity).encode() + b"\n", 0o644)
        except OSError as error:
            raise self._unusable_error(path, error) from error

    def _make_subdirectories(self) -> None:
        for path in (self.wal_path, self.state_path):
            if os.path.isdir(path):
                continue
            try:
                make_directory(path, 0o750)
            except OSError as error:
                raise self._unusable_error(path, error) from error

    def _unusable_error(self, path: str, error: OSError) -> DataDirectoryError:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            return DataDirectoryError(
                f"{path} cannot be written: the disk is full", "free up space and restart; no data was lost"
            )
        return DataDirectoryError(
            f"{path} cannot be used: {error.strerror}", "check the disk and this user's permissions"
        )
