"""Reads and writes a cluster's backup in an object store or directory (the target).

A backup consists of its segments ("packs") and one label object, which holds the cluster's ID. An object
consists of a header line, a body, and a 128-bit XXH3 checksum of its name, header and body. The body is
zstd-compressed msgpack. With a key, it is encrypted with AES-GCM and bound to the object's name.
"""

from __future__ import annotations

import secrets
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from hashlib import blake2b
from itertools import pairwise
from typing import TypeVar

import msgspec
from xxhash import xxh3_128

from comity.backup.errors import BackupError, DamageError, format_time
from comity.backup.format import DATA, WHOLE, Pack, PackName, parse_pack_name
from comity.backup.targets import Target
from comity.formats.versions import SUPPORTED
from comity.security.ciphers import KEY_BYTES, NONCE_PREFIX_BYTES, Cipher, WrongKeyError

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

LABEL_OBJECT_NAME = "label"
"""The name of the object that holds the ID of the backed-up cluster."""
PLAIN, ENCRYPTED = b"comity back-up 1 plain", b"comity back-up 1 sealed"
"""The header lines of an unencrypted and of an encrypted object."""
CHECKSUM_BYTES = 16
MAX_BODY_BYTES = 1 << 30
"""The size limit of a decompressed object. It is far above the usual size of a backup segment, because a
segment may end with the largest log entry or value that a node accepts.
"""
PREFETCH_PACKS = 8
"""The number of backup segments that are fetched in parallel."""
RECOVERY_POINT_GAP_MS = 5000
"""Recovery points that are at least this far apart are reported as having a gap between them."""

T = TypeVar("T")


def _checksum(name: str, data: bytes | memoryview) -> bytes:
    state = xxh3_128(name.encode() + b"\n")
    state.update(data)
    return state.digest()


def is_intact(name: str, data: bytes) -> bool:
    """Return True if an object's checksum matches its name and content."""
    return _checksum(name, memoryview(data)[:-CHECKSUM_BYTES]) == data[-CHECKSUM_BYTES:]


def ephemeral_cipher() -> Cipher:
    """Return a cipher with random keys, for temporary data that only this process reads."""
    draw = secrets.token_bytes
    return Cipher({1: draw(KEY_BYTES)}, draw(2 * KEY_BYTES), draw(NONCE_PREFIX_BYTES))


class Archive:
    """Reads and writes the objects of one backup, encrypted unless `key` is empty. Raises `BackupError`."""

    def __init__(self, target: Target, key: bytes = b"") -> None:
        self.target = target
        self.url = target.url
        own = blake2b(key=key, person=b"comity back-up").digest()
        self._cipher = (
            Cipher({1: own[:KEY_BYTES]}, own, secrets.token_bytes(NONCE_PREFIX_BYTES)) if key else None
        )

    def encode(self, name: str, value: object) -> bytes:
        """Serialize, compress, encrypt and checksum `value` as the object `name`."""
        body = zstd.compress(msgspec.msgpack.encode(value), 1)
        data = b"\n".join(
            (ENCRYPTED, self._cipher.encrypt(body, name.encode())) if self._cipher else (PLAIN, body)
        )
        return data + _checksum(name, data)

    def _read(self, name: str, kind: type[T]) -> T | None:
        """Fetch, verify, decrypt and decode the object `name` as type `kind`. Return None if it does not
        exist.
        """
        data, place = self.target.get(name), f"{self.url}/{name}"
        if data is None:
            return None
        if not is_intact(name, data):
            raise DamageError(f"{place} is corrupt: checksum mismatch")
        form, _, body = data[:-CHECKSUM_BYTES].partition(b"\n")
        if form != (ENCRYPTED if self._cipher else PLAIN):
            reasons = {
                ENCRYPTED: "is encrypted; pass its key with --encryption-key",
                PLAIN: (
                    "is not encrypted, but a key was given; omit --encryption-key if you trust this backup"
                ),
            }
            raise BackupError(f"{place} {reasons.get(form, 'was written by a newer version of comity')}")
        try:
            body = self._cipher.decrypt(body, name.encode()) if self._cipher else body
            return msgspec.msgpack.decode(zstd.ZstdDecompressor().decompress(body, MAX_BODY_BYTES), type=kind)
        except WrongKeyError:
            raise BackupError(f"{place} was encrypted with another key, or was tampered with") from None
        except (zstd.ZstdError, msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise DamageError(f"{place} cannot be read: {error}") from None

    def claim_for_cluster(self, cluster: str) -> None:
        """Label the target as this cluster's backup. Fails if it belongs to another cluster."""
        if self._read(LABEL_OBJECT_NAME, str) not in (None, cluster):
            raise BackupError(
                f"{self.url} holds the backup of another cluster (a restored cluster counts as a new "
                "one); choose a different target"
            )
        self.target.put(LABEL_OBJECT_NAME, self.encode(LABEL_OBJECT_NAME, cluster))

    def list_packs(self) -> dict[PackName, int]:
        """Return the size in bytes of each backup segment (pack) by name, ordered by backup run and segment
        number. Raise `BackupError` if the target holds no backup.
        """
        label = self._read(LABEL_OBJECT_NAME, str)
        found = {name: size for text, size in self.target.sizes().items() if (name := parse_pack_name(text))}
        if label is None and not found:
            raise BackupError(f"no backup found at {self.url}; start one with `comity backup start`")
        return dict(sorted(found.items()))

    def read_pack(self, name: PackName) -> Pack:
        """Fetch and decode one backup segment (pack). Fail if it is missing or has an unsupported format."""
        pack = self._read(str(name), Pack)
        if pack is None:
            raise DamageError(f"{self.url}/{name} is missing")
        if rejection := SUPPORTED.unsupported_reason(pack.format, f"{self.url}/{name}"):
            raise BackupError(rejection)
        return pack

    def read_packs(self, names: Sequence[PackName]) -> Iterator[Pack]:
        """Yield the named backup segments (packs) in order, prefetching several in parallel."""
        with ThreadPoolExecutor(PREFETCH_PACKS) as pool:
            coming: deque[Future[Pack]] = deque()
            for name in names:
                coming.append(pool.submit(self.read_pack, name))
                if len(coming) >= PREFETCH_PACKS:
                    yield coming.popleft().result()
            yield from (each.result() for each in coming)

    def verify_packs(self, names: Sequence[PackName], advance: Callable[[int, int], None]) -> None:
        """Read every listed backup segment (pack), and fail if one is corrupt or their numbering has a gap.

        `advance` is called with the number of segments read and the total.
        """
        for before, name in pairwise(names):
            if before.run == name.run and before.number + 1 != name.number:
                raise DamageError(f"{self.url}/{name.run}-{before.number + 1:010d}-* is missing")
        for done, _ in enumerate(self.read_packs(names), 1):
            advance(done, len(names))

    def packs_needed(self, names: Iterable[PackName], moment: PackName, first: int) -> list[PackName]:
        """Return the names of the backup segments from number `first` through `moment`, the segment that
        holds a recovery point. Raise `DamageError` if one of them is not in `names`.
        """
        known = {name.number: name for name in names if name.run == moment.run}
        for number in range(first, moment.number):
            if number not in known:
                old = " or past the retention period" if number < min(known) else ""
                raise DamageError(
                    f"{self.url}/{moment.run}-{number:010d}-* is missing{old}, and recovery point "
                    f"{format_time(moment.at_ms)} needs it; `comity backup status {self.url}` lists the "
                    "available recovery points"
                )
        return [*(known[number] for number in range(first, moment.number)), moment]


def newest_recovery_point(names: Iterable[PackName], at_ms: int, *kinds: str) -> PackName | None:
    """Return the name of the backup segment with the latest recovery point at or before `at_ms`, or None.
    `kinds` selects complete (`WHOLE`) or incomplete (`PARTIAL`) recovery points.
    """
    fitting = (name for name in names if name.kind in kinds and name.at_ms <= at_ms)
    return max(fitting, key=lambda name: name.at_ms, default=None)


def restorable_spans(names: Iterable[PackName]) -> list[tuple[int, int]]:
    """Return the time ranges, in Unix milliseconds, that complete recovery points cover. `names` are the
    sorted names of the backup's segments, whose contents are not read.
    """
    found: list[tuple[int, int]] = []
    last, unbroken = ("", 0), 0
    for name in names:
        if last != (name.run, name.number - 1):
            unbroken = name.number
        last = name.run, name.number
        if name.kind == WHOLE and name.first >= unbroken:
            near = found and 0 <= name.at_ms - found[-1][1] < RECOVERY_POINT_GAP_MS
            found.append((found.pop()[0] if near else name.at_ms, name.at_ms))
    return found


def expired_packs(names: Sequence[PackName], horizon_ms: int, run: str) -> list[PackName]:
    """Return the backup segments that can be deleted, because a restore to any time from `horizon_ms` on does
    not need them. `run` is the ID of the current run of the backup process.
    """
    oldest = newest_recovery_point(names, horizon_ms, WHOLE)
    firsts: dict[str, int] = {}
    for name in names:
        if name == oldest or (name.kind != DATA and (name.at_ms > horizon_ms or oldest is None)):
            firsts[name.run] = min(name.first, firsts.get(name.run, name.first))
    # A later run may have replaced this process unnoticed, and still be taking its first snapshots.
    firsts = {name.run: 0 for name in names if name.run >= run} | firsts
    return [name for name in names if name.run not in firsts or name.number < firsts[name.run]]
