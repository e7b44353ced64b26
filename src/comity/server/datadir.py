"""A node's data directory: whose it is, who uses it now, and what its journal holds.

DIR/identity.json   cluster, node, format, a name of this directory alone, how its node began; written once
DIR/cluster.key     what nodes of the cluster show one another (`comity.server.cluster_key`)
DIR/lock            flock'ed by the process that uses the directory; holds its pid
DIR/wal/*.wal       the journal's segments
DIR/written         how far the journal is known to have been durable
DIR/state/          the state engine (RocksDB)
DIR/reserve         room to go on with when the disk is full
DIR/successor.json  of a node that was rebuilt, and DIR/damaged-N/ what it had (`comity.server.replacement`)
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import secrets
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from comity.node import NodeLimits
from comity.server.errors import CorruptDataError, DataDirectoryError
from comity.server.replacement import successor_in, sync_directory
from comity.store.errors import REPLACE

FORMAT = 1
_IDENTITY = "identity.json"
_LOCK = "lock"
_SEGMENT_SUFFIX = ".wal"
_SEGMENT_DIGITS = 20
FLUSH_SHARE = 64
"""One flush takes about this part of a small disk, which keeps compactions small."""
LOG_SHARE = 4
"""The log takes no more than this part of a small disk."""


class Bootstrap(NamedTuple):
    """With which cluster a node began. Its log names the members only once they have changed, so a start
    with other settings must not decide anew who they are."""

    members: str
    """The first membership, as the setting `members` has it."""
    joining: bool
    """Whether the node was not in it, and waited to be added."""

    def as_json(self) -> dict[str, Any]:
        """The fields under the keys that they have in the identity file."""
        return {"members": self.members, "joining": self.joining}


ALONE = Bootstrap("", joining=False)


def beginning(path: str, node: int) -> Bootstrap | None:
    """What a directory remembers of this node's first start; None for a new one, and for another node's or an
    unreadable one, which `DataDirectory` refuses."""
    found = identity_of(path)
    try:
        return Bootstrap(str(found["members"]), bool(found["joining"])) if found["node"] == node else None
    except KeyError:
        return None


def identity_of(path: str) -> dict[str, Any]:
    """What a directory says of itself; nothing where that cannot be read."""
    try:
        found = json.loads(Path(path, _IDENTITY).read_bytes())
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def first_addresses(path: str) -> list[str]:
    """The Redis addresses of the members that the node of a directory began with."""
    members = str(identity_of(path).get("members", "")).split(",")
    return [address for member in members if (address := member.partition("/")[2])]


def written_in(path: str) -> int:
    """The sequence of a frame of a directory's journal that was durable; 0 where that is not known."""
    try:
        with open(os.path.join(path, "written"), "rb") as file:
            return int(file.read(64))
    except (OSError, ValueError):
        return 0


def user_of(path: str, lock_name: str = _LOCK) -> int:
    """The process that uses a data directory now, 0 for none. The number in its lock alone does not tell: it
    stays there when the process is killed, and may be another's by now."""
    lock = os.path.join(path, lock_name)
    try:
        with open(lock, encoding="ascii") as file:
            process = int(file.read())
            mine = os.fstat(file.fileno())
        files = f"/proc/{process}/fd"
        return process if any(_is(f"{files}/{name}", mine) for name in os.listdir(files)) else 0
    except (OSError, ValueError):
        return 0


def _is(path: str, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), file)
    except OSError:
        return False


class DataDirectory:
    """An open, locked data directory of one node.

    Opening creates it where it does not exist, and refuses, by name and with what would help, a
    directory that another process uses, that is not comity's, or that belongs to another node.
    """

    def __init__(self, path: str, cluster: str, node: int, began: Bootstrap = ALONE) -> None:
        self.path = os.path.abspath(path)
        self.wal_path = os.path.join(self.path, "wal")
        self.state_path = os.path.join(self.path, "state")
        self.reserve_path = os.path.join(self.path, "reserve")
        self.written_path = os.path.join(self.path, "written")
        self._lock_fd = -1
        self.created = False
        """Whether this is the first time the directory is used."""
        self.name = ""
        """What tells it from any other directory its node may ever have; "" where its file does not say."""
        self._make()
        self._refuse_foreign()
        self._lock()
        try:
            self._succeed(node)
            self._identify(cluster, node, began)
            self._make_rooms()
        except BaseException:
            self.close()
            raise

    # -- the journal's segments

    def segments(self) -> list[tuple[str, bytes]]:
        """Every segment, oldest first, with its bytes."""
        found = []
        for name in self.segment_names():
            path = os.path.join(self.wal_path, name)
            try:
                with open(path, "rb") as file:
                    found.append((name, file.read()))
            except OSError as error:
                raise DataDirectoryError(
                    f"log segment {path} cannot be read: {error.strerror}",
                    f"repair the disk, or {REPLACE}",
                ) from error
        return found

    def written(self) -> int:
        """The sequence of a frame of the journal that was durable; 0 where that is not known."""
        return written_in(self.path)

    def segment_names(self) -> list[str]:
        """The names of the segments, oldest first; refuses a file that is not one."""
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
        """Cut a torn tail off, durably; the number of bytes cut."""
        path = os.path.join(self.wal_path, segment)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            try:
                before = os.fstat(fd).st_size
                os.ftruncate(fd, length)
                os.fsync(fd)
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
                    os.fsync(file.fileno())
            sync_directory(self.wal_path)
        except OSError as error:
            raise self._unusable(path, error) from error

    def corrupt(self, segment: str, offset: int, reason: str) -> CorruptDataError:
        """The error for bytes in the middle of the journal that are not what was written."""
        return CorruptDataError(
            f"log segment {os.path.join(self.wal_path, segment)} is corrupt at byte {offset}: {reason}",
            f"later records may hold acknowledged writes, so nothing was changed; {REPLACE}, or "
            "restore a backup if this is a single-node cluster",
        )

    def cut_short(self, segment: str, reason: str) -> CorruptDataError:
        """The error for a journal that lacks an end which was durable."""
        return CorruptDataError(
            f"log segment {os.path.join(self.wal_path, segment)} is truncated: {reason}",
            f"acknowledged writes and votes may be lost; {REPLACE}, or, to accept the loss on a "
            f"single-node cluster, remove {self.written_path} and restart",
        )

    def fit(self, bounds: NodeLimits) -> NodeLimits:
        """The bounds of a log that never fills this disk alone."""
        disk = os.statvfs(self.path)
        size = disk.f_blocks * disk.f_frsize
        return msgspec.structs.replace(
            bounds,
            log_bytes=min(bounds.log_bytes, size // LOG_SHARE),
            segment_bytes=min(bounds.segment_bytes, size // LOG_SHARE // 4),
            flush_bytes=min(bounds.flush_bytes, size // FLUSH_SHARE),
        )

    def close(self) -> None:
        """Let go of the directory."""
        if self._lock_fd >= 0:
            with contextlib.suppress(OSError):
                os.ftruncate(self._lock_fd, 0)  # The process id may soon be another's.
            os.close(self._lock_fd)
            self._lock_fd = -1

    # -- opening

    def _make(self) -> None:
        try:
            os.makedirs(self.path, mode=0o750, exist_ok=True)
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

    def _refuse_foreign(self) -> None:
        present = sorted(os.listdir(self.path))
        if _IDENTITY in present:
            return
        successor = successor_in(self.path)
        if successor is not None and not (successor.begun and {"wal", "state"} & set(present)):
            return
        strange = [name for name in present if name not in {_LOCK, _IDENTITY + ".new", "lost+found"}]
        if strange:
            shown = ", ".join(strange[:3]) + (", ..." if len(strange) > 3 else "")
            raise DataDirectoryError(
                f"{self.path} is not a comity data directory: it holds {shown} and no {_IDENTITY}",
                "choose an empty or new directory with --data",
            )

    def _lock(self) -> None:
        path = os.path.join(self.path, _LOCK)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        except OSError as error:
            raise self._unusable(path, error) from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
            os.close(fd)
            if error.errno not in {errno.EWOULDBLOCK, errno.EACCES}:
                raise self._unusable(path, error) from error
            raise DataDirectoryError(
                f"data directory {self.path} is in use by process {holder or 'unknown'}",
                "stop that process, or choose another directory with --data",
            ) from error
        self._lock_fd = fd
        try:
            os.ftruncate(fd, 0)
            os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:  # The pid is only a courtesy.
                self.close()
                raise self._unusable(path, error) from error

    def _succeed(self, node: int) -> None:
        successor = successor_in(self.path)
        if successor is None or successor.begun:
            return
        if successor.node != node:
            raise DataDirectoryError(
                f"data directory {self.path} is being rebuilt",
                f"restart the node with --node {successor.place}",
            )
        try:
            successor.begin(Path(self.path))
        except OSError as error:
            raise self._unusable(error.filename or self.path, error) from error

    def _identify(self, cluster: str, node: int, began: Bootstrap) -> None:
        path = os.path.join(self.path, _IDENTITY)
        mine = {"format": FORMAT, "cluster": cluster, "node": node}
        try:
            with open(path, encoding="utf-8") as file:
                text = file.read()
        except FileNotFoundError:
            self.name = secrets.token_hex(16)
            self._write_identity(path, {**mine, "name": self.name, **began.as_json()})
            self.created = True
            return
        except OSError as error:
            raise self._unusable(path, error) from error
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
        if not any(map(os.path.lexists, (self.wal_path, self.state_path, self.written_path))):
            # Only the identity file is left, so the peers must not take this for the directory they know.
            self.name = found["name"] = secrets.token_hex(16)
            self._write_identity(path, found)
        if "members" not in found:  # Of an earlier version, which went by the settings of each start.
            self._write_identity(path, {**found, **began.as_json()})

    def _write_identity(self, path: str, identity: dict[str, Any]) -> None:
        draft = path + ".new"
        try:
            with open(draft, "w", encoding="utf-8") as file:
                file.write(json.dumps(identity) + "\n")
                file.flush()
                os.fsync(file.fileno())
            os.replace(draft, path)
            sync_directory(self.path)
        except OSError as error:
            raise self._unusable(path, error) from error

    def _make_rooms(self) -> None:
        for path in (self.wal_path, self.state_path):
            if os.path.isdir(path):
                continue
            try:
                os.mkdir(path, 0o750)
                sync_directory(self.path)
            except OSError as error:
                raise self._unusable(path, error) from error

    def _unusable(self, path: str, error: OSError) -> DataDirectoryError:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            return DataDirectoryError(
                f"{path} cannot be written: the disk is full", "free up space and restart; no data was lost"
            )
        return DataDirectoryError(
            f"{path} cannot be used: {error.strerror}", "check the disk and this user's permissions"
        )
