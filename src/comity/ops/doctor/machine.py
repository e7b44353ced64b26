"""The checks of this machine and its data directories. They need no running node."""

import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Collection, Iterator
from pathlib import Path

from comity.formats.errors import CorruptLog
from comity.node.storage.wal import WriteAheadLog
from comity.ops.doctor.findings import FINE, PROBLEM, WARNING, Finding, check_result
from comity.ops.local.preflight import bind_error
from comity.server.disk.datadir import durable_sequence_in, identity_of, lock_holder
from comity.server.encryption import is_encrypted
from comity.server.listener import bind_remedy, descriptors_for, split_address
from comity.server.replacement import DAMAGED_DIR_PREFIX, read_replacement
from comity.system.calls import file_calls, file_limits, mount_types

MAX_FSYNC_SAMPLES = 50
FSYNC_TEST_S = 1.0
SLOW_SYNC_MS = 10.0
LOG_FILE_WARNING_BYTES = 100_000_000
VOLATILE_FILE_SYSTEMS = ("tmpfs", "ramfs", "overlay")
"""File systems that lose their data when the machine or container stops."""


def check_ports(addresses: Collection[str]) -> Iterator[Finding]:
    """Check that the addresses of stopped nodes are free."""
    errors = {address: error for address in addresses if (error := bind_error(*split_address(address)))}
    for address, error in errors.items():
        remedy = bind_remedy(error, "the node's settings or --base-port")
        yield Finding(PROBLEM, "ports", f"cannot listen on {address}: {error.strerror or error}", remedy)
    if addresses and not errors:
        yield Finding(FINE, "ports", f"all {len(addresses)} ports of stopped nodes are free")


def check_limits(process: int, clients: int) -> Iterator[Finding]:
    """Check the open-file and file-size limits of the process with this ID. ID 0 means the limits that a new
    node would inherit.
    """
    (max_files, size), wanted = file_limits(process), descriptors_for(clients)
    shown = "unlimited" if max_files is None else f"{max_files:,}"
    text = f"the open file limit is {shown}; a node needs {wanted:,} for {clients:,} clients"
    too_low = max_files is not None and max_files < wanted
    yield check_result(too_low, WARNING, "limits", text, "raise `ulimit -Hn`, or LimitNOFILE= of systemd")
    if size is not None:
        yield Finding(PROBLEM, "limits", f"the file size limit is {size} bytes", "set `ulimit -f unlimited`")


def check_disk(data: Path) -> Iterator[Finding]:
    """Check the free space, file system type and fsync latency of the disk that holds, or will
    hold, `data`.
    """
    there = next(path for path in (data.resolve(), *data.resolve().parents) if path.exists())
    room = shutil.disk_usage(there)
    text = f"{room.free / 1e9:.1f} of {room.total / 1e9:.1f} GB are free at {there}"
    yield check_result(
        10 * room.free < room.total,
        WARNING,
        "disk",
        text,
        "free up space; a node rejects writes when its disk is full",
    )
    kinds = {Path(path): kind for path, kind in mount_types().items()}
    kind = next((kinds[path] for path in (there, *there.parents) if path in kinds), "")
    if kind in VOLATILE_FILE_SYSTEMS:
        text = f"{there} is on {kind}, which loses its data with the machine or container"
        yield Finding(WARNING, "disk", text, "put the data on a persistent disk or volume")
    took_ms: list[float] = []
    with tempfile.TemporaryFile(dir=there, buffering=0) as file:
        while len(took_ms) < MAX_FSYNC_SAMPLES and sum(took_ms) < 1000 * FSYNC_TEST_S:
            began_s = time.monotonic()
            file.write(os.urandom(4096))
            file_calls.fdatasync(file.fileno())
            took_ms.append(1000 * (time.monotonic() - began_s))
    usual_ms = statistics.median(took_ms)
    text = f"fsync latency: median {usual_ms:.1f} ms, max {max(took_ms):.1f} ms ({len(took_ms)} samples)"
    remedy = "every write waits for fsync; use a dedicated local SSD"
    yield check_result(usual_ms > SLOW_SYNC_MS, WARNING, "disk", text, remedy)


def check_wal(directory: Path, rebuild: str) -> Iterator[Finding]:
    """Check that a stopped, unencrypted node's WAL is intact. `rebuild` is the command to suggest if it is
    not.
    """
    path = str(directory)
    if lock_holder(path) or is_encrypted(path) or not (directory / "wal").is_dir():
        return
    segments = [(each.name, each.read_bytes()) for each in sorted(directory.glob("wal/*.wal"))]
    try:
        WriteAheadLog.recover(segments, durable_sequence_in(path))
    except CorruptLog as error:
        if not lock_holder(path):  # A node that has started since may have been writing to the WAL.
            text = f"{directory}/wal/{error.name} is damaged: {error.reason}"
            yield Finding(PROBLEM, "data", text, rebuild)
    else:
        yield Finding(
            FINE,
            "data",
            f"the write-ahead log in {directory} is intact; the node checks its database at startup",
        )


def check_leftovers(directory: Path, rebuild: str, members: Collection[int]) -> Iterator[Finding]:
    """Report an unfinished rebuild, a former member's data, and old files from a rebuild or recovery.

    `members` is empty if the membership is unknown.
    """
    successor, node = read_replacement(directory), identity_of(str(directory)).get("node")
    if successor is not None and (not successor.begun or successor.replaces in members):
        yield Finding(PROBLEM, "leftovers", f"the rebuild of {directory} is not finished", rebuild)
        return
    if node and members and node not in members and not lock_holder(str(directory)):
        text = f"{directory} holds the data of node {node}, which is not a member of this cluster"
        yield Finding(
            WARNING, "leftovers", text, "if the node was removed from this cluster, delete the directory"
        )
    for aside in sorted([*directory.glob(f"{DAMAGED_DIR_PREFIX}*"), *directory.glob("before-recovery-*")]):
        size = sum(path.lstat().st_size for path in aside.rglob("*"))
        text = f"{aside} holds {size / 1e6:.0f} MB from before a rebuild or recovery"
        remedy = "delete it once the cluster is healthy and lacks no data, unless you want to investigate"
        yield Finding(WARNING, "leftovers", text, remedy)


def check_log_sizes(data: Path) -> Iterator[Finding]:
    """Report large log files, which `comity up` never rotates."""
    for path in sorted(data.glob("*.log")):
        if (size := path.stat().st_size) > LOG_FILE_WARNING_BYTES:
            yield Finding(WARNING, "leftovers", f"{path} has {size / 1e6:.0f} MB", f"truncate -s 0 {path}")
