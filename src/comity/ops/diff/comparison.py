"""Compares two servers that may be receiving writes.

A key that seems to differ is read again after a pause. It is reported as different only if it has stayed the
same on both sides meanwhile, and as unknown if it keeps changing.
"""

import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import NamedTuple

from comity.ops.diff.side import Reading, Side
from comity.ops.importer.indexes import (
    UNLISTED,
    IndexSpec,
    index_label,
    source_indexes,
)
from comity.ops.importer.scanner import BATCH_KEYS
from comity.ops.transfer.connection import Command
from comity.ops.transfer.spool import temporary_cipher

RECHECK_PAUSE_S = 1.0
MAX_RECHECKS = 3
MAX_SUSPECTS = 20_000
"""The scan waits while this many keys are yet to be read again."""
UNKNOWN = "unknown"


class Finding(NamedTuple):
    """A difference, or something that could not be compared."""

    kind: str
    """One of "only_in_a", "only_in_b", "type", "value", "ttl", "field_ttl", "library", "index" and
    `UNKNOWN`.
    """
    database: int | None
    """The number of the key's database in A, or None if `name` is not a key."""
    name: bytes
    detail: str


class _Suspect(NamedTuple):
    key: bytes
    readings: tuple[Reading, Reading]
    rechecks: int
    due_s: float


class Comparison:
    """One comparison. It calls `report` once for each finding, and `advance` after each batch of keys."""

    def __init__(
        self,
        a: Side,
        b: Side,
        tolerance_ms: int,
        report: Callable[[Finding], None],
        advance: Callable[[], None],
    ) -> None:
        self._a, self._b, self._tolerance_ms = a, b, tolerance_ms
        self._report, self._advance = report, advance
        self.keys = 0
        """The number of keys compared. One that a scan lists twice may count twice."""
        self._in_a = self._in_b = 0
        """The numbers of the two databases that are being compared."""
        self._suspects: deque[_Suspect] = deque()

    def run(self, databases: tuple[int, int] | None) -> None:
        """Compare a database of A with one of B or, given None, all databases."""
        sides = self._a, self._b
        for side in sides:
            side.refresh()
            if databases is None and (reason := side.servers.unlisted_databases):
                self._report(Finding(UNKNOWN, None, b"databases", f"{side.name}: {reason}"))
        layouts = [side.servers.layout for side in sides]
        numbers = sorted({0} | self._a.databases | self._b.databases)
        for self._in_a, self._in_b in [databases] if databases else zip(numbers, numbers, strict=True):
            self._compare_databases()
        for side, layout in zip(sides, layouts, strict=True):
            side.servers.discover()
            if side.servers.layout != layout:
                reason = f"{side.name}: a slot or a master moved during the scan, which may have missed keys"
                self._report(Finding(UNKNOWN, None, b"keys", reason))

    def compare_definitions(self) -> None:
        """Compare the code of the function libraries, and the definitions of the search indexes."""
        if first := {*self._library_findings(), *self._index_findings()}:
            time.sleep(RECHECK_PAUSE_S)
            for finding in (*sorted(self._library_findings()), *self._index_findings()):
                is_confirmed = finding in first or finding.kind == UNKNOWN
                self._report(finding if is_confirmed else finding._replace(kind=UNKNOWN, detail="it changed"))

    def _library_findings(self) -> Iterator[Finding]:
        libraries = []
        for side in (self._a, self._b):
            codes, failure = side.scanner.read_libraries()
            if failure:
                yield Finding(UNKNOWN, None, b"function libraries", f"{side.name}: {failure}")
                return
            libraries.append(codes)
        in_a, in_b = libraries
        names_a, names_b = (
            {code.partition(b"\n")[0] for code in codes} for codes in (in_a - in_b, in_b - in_a)
        )
        for name in names_a | names_b:
            detail = "only in A" if name not in names_b else "only in B" if name not in names_a else ""
            yield Finding("library", None, name, detail or "the code differs")

    def _index_findings(self) -> Iterator[Finding]:
        in_a, in_b = source_indexes(self._a.servers), source_indexes(self._b.servers)
        are_comity = self._a.servers.is_comity and self._b.servers.is_comity
        for name in [UNLISTED] if UNLISTED in in_a | in_b else sorted(in_a | in_b):
            a, b = in_a.get(name), in_b.get(name)
            if failures := [f"{side}: {why}" for side, why in (("A", a), ("B", b)) if isinstance(why, str)]:
                yield Finding(UNKNOWN, None, index_label(name), "; ".join(failures))
            elif not (isinstance(a, IndexSpec) and isinstance(b, IndexSpec)):
                yield Finding("index", None, index_label(name), "only in B" if a is None else "only in A")
            elif not a.is_defined_like(b, compares_analysis=are_comity):
                yield Finding("index", None, index_label(name), "the definition differs")
            elif None not in (a.aliases, b.aliases) and a.aliases != b.aliases:
                yield Finding("index", None, index_label(name), "the aliases differ")

    def _compare_databases(self) -> None:
        cipher = temporary_cipher()
        with closing(sqlite3.connect("")) as suspected:  # On disk: SCAN may list any key again.
            suspected.execute("CREATE TABLE keys (name PRIMARY KEY) WITHOUT ROWID")
            for keys in self._batches():
                self.keys += len(keys)
                for key, readings in self._read(keys):
                    if self._difference(key, *readings):
                        row = (cipher.encrypt_name(key),)
                        if suspected.execute("INSERT OR IGNORE INTO keys VALUES (?)", row).rowcount:
                            self._suspect(key, readings, 0)
                while len(self._suspects) > MAX_SUSPECTS:
                    self._recheck()
                self._advance()
        while self._suspects:
            self._recheck()

    def _batches(self) -> Iterator[list[bytes]]:
        """Yield the keys of A, and then those of B that A lacks."""
        yield from self._a.keys(self._in_a)
        for keys in self._b.keys(self._in_b):
            compared = self._a.existing(self._in_a, keys)
            yield [key for key in keys if key not in compared]

    def _read(self, keys: list[bytes]) -> Iterator[tuple[bytes, tuple[Reading, Reading]]]:
        in_a, in_b = self._a.read(self._in_a, keys), self._b.read(self._in_b, keys)
        return ((key, (in_a[key], in_b[key])) for key in keys)

    def _suspect(self, key: bytes, readings: tuple[Reading, Reading], rechecks: int) -> None:
        self._suspects.append(_Suspect(key, readings, rechecks, time.monotonic() + RECHECK_PAUSE_S))

    def _recheck(self) -> None:
        """Read the oldest suspects again, after their pause."""
        batch = [self._suspects.popleft() for _ in range(min(BATCH_KEYS, len(self._suspects)))]
        time.sleep(max(0.0, batch[-1].due_s - time.monotonic()))
        self._a.refresh()
        self._b.refresh()
        for suspect, (key, readings) in zip(batch, self._read([each.key for each in batch]), strict=True):
            if (difference := self._difference(key, *readings)) is None:
                continue
            if all(map(self._is_unchanged, suspect.readings, readings)):
                kind, detail = self._describe(key, difference, *readings)
                self._report(Finding(kind, self._in_a, key, detail))
            elif suspect.rechecks + 1 < MAX_RECHECKS:
                self._suspect(key, readings, suspect.rechecks + 1)
            else:
                self._report(Finding(UNKNOWN, self._in_a, key, "it keeps changing"))

    def _is_unchanged(self, before: Reading, after: Reading) -> bool:
        is_same = before._replace(expires_ms=0) == after._replace(expires_ms=0)
        return is_same and self._are_close(before.expires_ms, after.expires_ms)

    def _are_close(self, first_ms: int, second_ms: int) -> bool:
        """Return whether two expiry times, with 0 for none, count as equal."""
        return bool(first_ms) == bool(second_ms) and abs(first_ms - second_ms) <= self._tolerance_ms

    def _difference(self, key: bytes, a: Reading, b: Reading) -> str | None:
        """Return the kind of a key's difference, or None."""
        if a.failure or b.failure:
            return UNKNOWN
        if (a.value is None) != (b.value is None):
            if 0 < (a.expires_ms or b.expires_ms) <= time.time() * 1000 + self._tolerance_ms:
                return None
            return "only_in_a" if b.value is None else "only_in_b"
        if a.value != b.value:
            return "value"
        if not self._are_close(a.expires_ms, b.expires_ms):
            return "ttl"
        return None if a.field_times == b.field_times else self._compare_field_times(key)

    def _compare_field_times(self, key: bytes) -> str | None:
        """Read a hash once more, to compare its fields' expiry times with the tolerance."""

        def count_distant_pages(commands: Iterable[Command]) -> tuple[int, int]:
            distant = 0
            for fields in (command[2::2] for command in commands if command[0] == b"HSET"):
                in_a = self._a.field_times(self._in_a, key, fields)
                distant += not all(map(self._are_close, in_a, self._b.field_times(self._in_b, key, fields)))
            return distant, 0

        reading = self._a.read(self._in_a, [key], count_distant_pages)[key]
        return UNKNOWN if reading.failure else "field_ttl" if reading.value else None

    def _describe(self, key: bytes, kind: str, a: Reading, b: Reading) -> tuple[str, str]:
        """Return the final kind of a confirmed difference, and its description."""
        if kind == "value":
            in_a, in_b = self._a.type_of(self._in_a, key), self._b.type_of(self._in_b, key)
            return (kind, f"the {in_a} differs") if in_a == in_b else ("type", f"{in_a} in A, {in_b} in B")
        if kind == "ttl":
            return kind, f"{_ttl(a)} in A, {_ttl(b)} in B"
        if kind == UNKNOWN:
            failures = [f"{name}: {each.failure}" for name, each in (("A", a), ("B", b)) if each.failure]
            return kind, "; ".join(failures) or "the TTLs of its fields could not be read"
        return kind, {"only_in_a": "only in A", "only_in_b": "only in B"}.get(kind, "field TTLs differ")


def _ttl(reading: Reading) -> str:
    return f"a TTL of {reading.expires_ms / 1000 - time.time():,.1f} s" if reading.expires_ms else "no TTL"
