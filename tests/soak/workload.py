"""The soak test's clients. Each replaces its records as they fill up, so the data size stays constant."""

import itertools
import random
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable

from tests.soak.connection import Connection, Indeterminate, Rejected, UnexpectedError
from tests.soak.oracle import Violation
from tests.soak.records import ACCOUNTS, FORBIDDEN, KINDS, Record, Request, Script

RECORDS = 10 * len(KINDS)
"""The number of records that a client works on."""
PERMANENT_RECORDS = 2 * len(KINDS)
"""How many of them are never deleted, so that some data has to survive the whole run."""
MAX_WRITES = 12
MAX_PENDING = 2
"""A record is full after `MAX_WRITES` writes, or with this many indeterminate ones, which keeps the number
of its possible histories small.
"""
RETRY_PAUSE_S = 0.1
MAX_PROBLEMS = 10


def check_record(connection: Connection, record: Record) -> tuple[dict, list]:
    """Read a record and check it. Return its keys with their values, and the keys that have vanished."""
    began_ms = 1000 * time.time()
    found = connection.read(record.keys)
    try:
        return found, record.oracle.read(found, began_ms, 1000 * time.time())
    except Violation as error:
        raise Violation(f"node {connection.endpoint.node}: {error}; after {list(record.recent)}") from None


def check_accounts(connection: Connection) -> dict:
    """Read the shared accounts, check their total, and return them."""
    found = connection.read(ACCOUNTS)
    if sum(map(int, found.values())):
        raise Violation(f"node {connection.endpoint.node}: the balances do not add up to 0: {found}")
    return found


class Client(threading.Thread):
    """A thread that writes and checks its own records until `stopping` is set. A violation sets it too.

    `connect` opens a connection to a random node.
    """

    def __init__(
        self,
        number: int,
        seed: int,
        rate: float,
        connect: Callable[[random.Random], Connection],
        stopping: threading.Event,
    ) -> None:
        super().__init__(name=f"client {number}", daemon=True)
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self._rng = random.Random(f"client {number} {seed}")
        self._names = (f"{number}.{serial}" for serial in itertools.count())
        self._pause_s, self._connect, self._stopping = 1 / rate, connect, stopping
        self._connection: Connection | None = None
        self._active = [KINDS[slot % len(KINDS)](next(self._names)) for slot in range(RECORDS)]
        self._deleted: list[Record] = []
        """The deleted records that an indeterminate write may still bring back."""

    @property
    def records(self) -> list[Record]:
        """Every record of this client that may have keys."""
        return self._active + self._deleted

    def run(self) -> None:
        try:
            while not self._stopping.wait(self._rng.expovariate(1 / self._pause_s)):
                self._attempt()
        except Exception as error:  # noqa: BLE001  # the report shows it
            self.problems.append(str(error) if isinstance(error, Violation) else traceback.format_exc())
            self._stopping.set()
        finally:
            self._disconnect()

    def _attempt(self) -> None:
        try:
            self._connection = self._connection or self._connect(self._rng)
            self._step(self._connection)
            if self._rng.random() > 0.005:
                return
        except UnexpectedError as error:
            # This fails the run, but the oracle is still exact, so the run can go on and find more.
            if len(self.problems) < MAX_PROBLEMS:
                self.problems.append(f"{time.strftime('%X')} unexpected error: {error}")
            self._stopping.wait(RETRY_PAUSE_S)
        except Rejected, Indeterminate:
            self._stopping.wait(RETRY_PAUSE_S)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _step(self, connection: Connection) -> None:
        slot = self._rng.randrange(RECORDS)
        record = self._active[slot]
        full = record.writes >= MAX_WRITES or record.oracle.pending >= MAX_PENDING
        if full or record.oracle.pending or self._rng.random() < 0.3:
            self._read(connection, record)
        if self._rng.random() < 0.02:
            check_accounts(connection)
        if not full:
            record.writes += 1
            self._write(connection, record, record.next_write(self._rng, f"{record.name}/{record.writes};"))
        elif slot >= PERMANENT_RECORDS and record.oracle.pending <= 2 * MAX_PENDING:
            self._write(connection, record, record.deletion())
            self._read(connection, record)
            self._active[slot] = type(record)(next(self._names))
            if record.oracle.pending:
                self._deleted.append(record)

    def _read(self, connection: Connection, record: Record) -> None:
        _, vanished = check_record(connection, record)
        self.counts.update(
            ["reads", *("evicted" if key.kind == "evictable" else "expired" for key in vanished)]
        )

    def _write(self, connection: Connection, record: Record, request: Request) -> None:
        write, commands = request
        summary = (
            f"{time.strftime('%X')} node {connection.endpoint.node} {write.commands[0][0]} #{record.writes}"
        )
        try:
            replies = connection.execute(commands, 0 if isinstance(record, Script) else None)
        except Rejected as error:
            record.recent.append(f"{summary}: {error}")
            self.counts["rejected"] += 1
            raise
        except (Indeterminate, UnexpectedError) as error:
            record.recent.append(f"{summary}: {error}")
            record.oracle.indeterminate(write)
            self.counts["indeterminate"] += 1
            raise
        record.recent.append(f"{summary}: {replies}")
        self.counts.update(["acknowledged", type(record).__name__])
        if FORBIDDEN in commands[-1]:
            raise Violation(f"a user wrote a key without permission: {commands}")
        replies = replies[0] if commands[0][0] == "EVAL" else replies[: len(write.commands)]
        # The reply to DEL depends on whether the key has just expired or been evicted.
        may_vanish = write.commands[0][0] == "DEL" and record.keys[0].kind in ("expiring", "evictable")
        try:
            record.oracle.acknowledged(write, None if may_vanish else replies)
        except Violation as error:
            raise Violation(f"{error}; after {list(record.recent)}") from None
