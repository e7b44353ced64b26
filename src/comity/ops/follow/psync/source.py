"""The `Source` for a Redis or Valkey server, Sentinel deployment or cluster that permits PSYNC.

Each master has a copy of its own, and a key is read from the copy of the master that owns its slot. Thus the
deletion with which a key leaves its old master cannot overtake its arrival on the new one. `deletions` covers
the time in which neither copy has the key.
"""

from __future__ import annotations

import re
import sqlite3
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from typing import Any

import redis
from redis.crc import key_slot

from comity.ops.follow import redis_block
from comity.ops.follow.psync.deletions import HeldDeletions
from comity.ops.follow.psync.link import Link, PsyncForbiddenError
from comity.ops.follow.psync.replica import now_ms
from comity.ops.follow.psync.rereading import Wants, reread_doubtful_keys
from comity.ops.follow.psync.shard import Probe, Shard
from comity.ops.follow.source import Changes, Position, Stored, WritesNotBlockedError, in_order
from comity.ops.importer.aof.loaded_runs import FILTER_BYTES, LoadedRuns, Portion
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import Address, SourceServers
from comity.ops.transfer.spool import SpoolError
from comity.store.errors import StoreError
from comity.store.rdb.files import SEARCH_ALIAS, SEARCH_INDEXES

__all__ = ["TIMEOUTS", "PsyncForbiddenError", "PsyncSource"]

SLICE_S = 0.5
"""The longest time for which `advance` works. The follower waits for the destination after each call, so a
backlog needs long ones.
"""
PROBE_INTERVAL_S, DISCOVERY_INTERVAL_S = 0.1, 1.0
SURVEY_INTERVAL_S = 0.2
"""The interval between discoveries while deletions wait for one."""
END_WAIT_S = 0.5
TIMEOUTS = {"socket_connect_timeout": 3.0, "socket_timeout": 10.0}
"""These are short, because a server that has failed holds up the search for its successor."""
UNAVAILABLE = (OSError, ValueError, redis.RedisError)
COUNTED_AS_REPLICA = (
    "the source counts this import for min-replicas-to-write, so writes need one fewer real replica"
)

Holders = tuple[Shard, ...]
"""The shard that owns a slot, and then any to which its keys are moving."""


class PsyncSource:
    """A local copy that is kept by replication. `options` come from `source_options`.

    The constructor raises `PsyncForbiddenError`, or the error with which the source cannot be reached.
    """

    def __init__(
        self, options: dict[str, Any], master_name: str = "", wants: Wants = lambda *_: True
    ) -> None:
        self._servers, self._wants = SourceServers(TIMEOUTS | options, master_name), wants
        self._arrived = threading.Event()
        self._shards: dict[Address, Shard] = {}
        self._retired: list[Shard] = []
        """The shards whose master has left. They stay readable until the others are complete."""
        self._holders: list[Holders] = []
        """The holders of each slot, as last reported. A source that is no cluster has one slot."""
        self._discovered: list[Holders] = []
        """The holders of each slot at the last discovery."""
        self._discovered_ms = 0
        """When they last changed."""
        self._is_agreed = True
        """Whether no master claimed another's slot at the last discovery."""
        self._deletions = HeldDeletions()
        self._last_survey: int | None = None
        """The survey that confirms the last deletions before the end. Later ones are expiries or moves."""
        self._written: bytearray | None = bytearray(FILTER_BYTES)
        """The filter of all `LoadedRuns`. None once it is too late for `first_copy`."""
        self._has_reported_load = False
        self._changes = Changes()
        self._losses: dict[tuple[int, bytes, str], None] = {}
        self._aliases: set[bytes] = set()
        self._problem = ""
        self._probe_at = self._discovered_at = float("-inf")
        self._end: dict[Shard, Probe] | None = None
        """Where each stream ended at the mark. None until the servers have replied."""
        self._has_blocked = self._is_blocked = self._has_reread = False
        self.warnings: list[str] = []
        """What the operator should know about the import's effect on the source."""
        with ExitStack() as stack:
            directory = stack.enter_context(TemporaryDirectory(prefix="comity-follow-"))
            self._root = ScratchStore(directory, encrypted=True)
            stack.callback(self._root.close)
            stack.callback(self._disconnect)
            self._connect()
            self._resources = stack.pop_all()

    def advance(self, wait_s: float) -> Changes:
        """Apply a bounded amount of what has arrived, waiting up to `wait_s` if nothing has."""
        if self._written and self._has_reported_load:
            self._drop_unused_runs()
        if time.monotonic() >= self._probe_at:
            interval_s = SURVEY_INTERVAL_S if self._deletions else DISCOVERY_INTERVAL_S
            self._observe(discovers=time.monotonic() >= self._discovered_at + interval_s)
        self._work(wait_s)
        if not self._is_complete():
            return Changes()
        changes, self._changes = self._changes, Changes()
        if self._servers.owners:
            changes = self._deletions.filter(changes, self._as_of_ms(), self.find)
        self._has_reported_load |= changes.everything
        changes.losses, self._losses = list(self._losses), {}
        return changes

    def position(self) -> Position:
        """Return how current the copy is."""
        shards = self._shards.values()
        problems = [
            f"{host}:{port}: {s.link.problem}" for (host, port), s in self._shards.items() if s.link.problem
        ]
        replicas = [] if self._is_complete() else [shard.loading or shard.replica for shard in shards]
        return Position(
            as_of_ms=self._deletions.limit_ms(self._as_of_ms()),
            loaded_bytes=sum(replica.loaded_bytes for replica in replicas if replica),
            is_loading=not self._is_complete(),
            problem=problems[0] if problems else self._problem,
        )

    def databases(self) -> Collection[int]:
        """Return the numbers of the databases that may have keys."""
        return sorted({number for _, store in self._stores() for number in store.databases})

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database once, from the hash `start` on."""

        def walk(shard: Shard, store: ScratchStore) -> Iterator[tuple[bytes, Stored]]:
            found, has_all = store.databases[database], self._holders == [(shard,)]
            for key, cell in found.cells(start):
                if has_all or self._is_read_from(shard, database, key):
                    yield key, Stored(found.machine.context, cell, store.rejection(cell))

        return in_order(walk(shard, store) for shard, store in self._stores() if database in store.databases)

    def first_copy(self, database: int) -> Iterator[Portion] | None:
        """Return the keys as the snapshots had them, unless most would have to be looked up."""
        found = {
            s: store.databases[database].loaded for s, store in self._stores() if database in store.databases
        }
        usable = {
            shard: runs
            for shard, runs in found.items()
            if runs and not (runs.is_taken or runs.is_closed) and runs.run_keys > runs.other_writes
        }
        return self._portions(database, usable) if len(usable) == len(found) else None

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return a key's value, which may have expired, or None."""
        return _find(self._holders_of(key), database, key)

    def may_be_moving(self, database: int, key: bytes) -> bool:
        """Return whether a key that `find` lacks may be between two masters. `advance` reports it later."""
        return self._deletions.holds(database, key)

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library that any master has, by name."""
        return {name: code for _, store in self._stores() for name, code in store.libraries.items()}

    def block_writes(self) -> None:
        """Make every node reject writes until the operator lifts the block."""
        redis_block.block(self._servers)
        self._has_blocked = True

    def mark_end(self) -> None:
        """Note where the source's changes end."""
        self._is_blocked, self._has_blocked = self._has_blocked, False  # An earlier block may be lifted.
        self._end, self._has_reread, self._last_survey = None, False, None
        self._try_to_mark()

    def is_at_end(self) -> bool:
        """Return whether `advance` has reported every change up to the mark, and none but expiries follow."""
        if not (end := self._end or self._try_to_mark()):
            return False
        self._check_for_late_writes()
        changes = self._changes
        if changes.keys or changes.databases or changes.everything or self._losses:
            return False
        if not (all(shard.has_reached(probe) for shard, probe in end.items()) or self._has_failed_over(end)):
            return False
        latest = self._observe(discovers=True)
        deadline = time.monotonic() + END_WAIT_S
        libraries = self.libraries()
        has_same_masters = end.keys() == set(self._shards.values()) and not self._has_failed_over(end)
        has_same_layout = has_same_masters and self._holders is self._discovered
        while latest and time.monotonic() < deadline:
            self._work(0.001)
            self._check_for_late_writes()
            if all(shard.has_reached(probe) for shard, probe in latest.items()):
                if not self._has_reread and self._reread():
                    return False
                # Unless the masters have changed, the keys that have changed since the mark have expired.
                if changes.everything or changes.databases or (changes.keys and not has_same_layout):
                    self._last_survey = None
                    return False
                if not self._has_reported_deletions():
                    return False
                return not self._losses and libraries == self.libraries() and self._has_kept_block()
        return False

    def seen_aliases(self) -> set[bytes] | None:
        """Return the names that have been search aliases, or None while a snapshot may bring more."""
        return set(self._aliases) if self._is_complete() else None

    def close(self) -> None:
        """Disconnect, and delete the copy."""
        self._resources.close()

    # -- the copies

    def _is_complete(self) -> bool:
        return all(shard.is_complete for shard in self._shards.values())

    def _as_of_ms(self) -> int:
        return min(shard.as_of_ms for shard in self._shards.values())

    def _stores(self) -> list[tuple[Shard, ScratchStore]]:
        shards = [*self._shards.values(), *self._retired]
        return [(shard, shard.replica.store) for shard in shards if shard.replica]

    def _holders_of(self, key: bytes) -> Holders:
        if len(self._holders) > 1:
            return self._holders[key_slot(key)]
        return self._holders[0] if self._holders else ()

    def _is_read_from(self, shard: Shard, database: int, key: bytes) -> bool:
        holders = self._holders_of(key)
        return shard in holders and not _find(holders[: holders.index(shard)], database, key)

    def _portions(self, database: int, loaded: dict[Shard, LoadedRuns]) -> Iterator[Portion]:
        try:
            for shard, portions in [(shard, runs.take()) for shard, runs in loaded.items()]:
                for run, keys in portions:
                    if self._holders != [(shard,)]:
                        run[:] = [each for each in run if self._is_read_from(shard, database, each[0])]
                    yield Portion(run, keys)
        finally:
            for runs in loaded.values():
                runs.close()

    def _drop_unused_runs(self) -> None:
        self._written = None
        for _, store in self._stores():
            for each in store.databases.values():
                if each.loaded and not each.loaded.is_taken:
                    each.loaded.close()

    def _report_loss(self, database: int | None, name: bytes, reason: str) -> None:
        if database is None and name.startswith(SEARCH_ALIAS):
            self._aliases.add(name.removeprefix(SEARCH_ALIAS))
        elif (database, name) != (None, SEARCH_INDEXES):  # `IndexDuties` copies those.
            self._losses[NO_DATABASE if database is None else database, name, reason] = None

    def _work(self, wait_s: float) -> None:
        """Apply what has arrived for up to `SLICE_S`, and collect the changes."""
        self._arrived.wait(min(wait_s, PROBE_INTERVAL_S))
        self._arrived.clear()
        try:
            for shard in self._shards.values():
                before = shard.replica
                if shard.advance(time.monotonic() + SLICE_S / len(self._shards)):
                    self._arrived.set()
                self._changes.everything |= shard.replica is not before
                if shard.replica:
                    keys, databases = shard.replica.store.take_changes()
                    self._changes.databases |= databases
                    for database, key in keys:
                        self._changes.add(database, key)
            # Until it has caught up, a slot's new holder may have only a part of a value.
            is_early = len(self._holders) > 1 and self._as_of_ms() < self._discovered_ms
            if self._holders is not self._discovered and self._is_complete() and not is_early:
                self._adopt_layout()
        except SpoolError as error:
            raise OSError(str(error)) from error
        except (StoreError, sqlite3.OperationalError) as error:
            raise OSError(f"cannot keep a copy in a temporary directory (see TMPDIR): {error}") from error

    def _adopt_layout(self) -> None:
        """Read each slot from its new holders, and report the keys whose value that may change."""
        old, new = self._holders, self._discovered
        self._changes.everything |= len(old) != len(new) or len(new) == 1
        if not self._changes.everything:
            slots = {slot for slot, holders in enumerate(new) if holders != old[slot]}
            for shard, store in self._stores():
                if not any(shard in old[slot] or shard in new[slot] for slot in slots):
                    continue
                for number, database in store.databases.items():
                    for key, _ in database.cells():
                        if key_slot(key) in slots:
                            self._changes.add(number, key)
        self._holders = new
        while self._retired:
            self._retired.pop().close()

    # -- the end

    def _try_to_mark(self) -> dict[Shard, Probe] | None:
        self._end = self._observe(discovers=True)
        for shard, probe in (self._end or {}).items():
            shard.mark_end(probe)
        return self._end

    def _has_reported_deletions(self) -> bool:
        if not self._is_agreed or self._holders is not self._discovered:
            self._last_survey = None
            return False
        self._last_survey = self._last_survey or self._deletions.next_survey
        return not self._deletions.awaits(self._last_survey)

    def _reread(self) -> bool:
        """Read the doubtful keys from the source. Return whether that has changed the copy, or has failed."""
        try:
            found = [reread_doubtful_keys(self._servers, store, self._wants) for _, store in self._stores()]
        except UNAVAILABLE as error:
            self._problem = str(error)
            self._servers.close()
            return True
        self._has_reread = True
        self._work(0)
        return any(found)

    def _has_failed_over(self, end: dict[Shard, Probe]) -> bool:
        """Return whether the mark may be out of reach, because a stream is no longer the marked one."""
        return any(
            shard not in self._shards.values()
            or (shard.link.history and shard.link.history.replication_id != probe.replication_id)
            for shard, probe in end.items()
        )

    def _has_kept_block(self) -> bool:
        return redis_block.has_kept_block(self._servers, self._shards if self._is_blocked else ())

    def _check_for_late_writes(self) -> None:
        for (host, port), shard in self._shards.items():
            if shard.replica and shard.replica.has_late_writes:
                raise WritesNotBlockedError(f"clients are still writing to {host}:{port}")

    # -- the servers

    def _connect(self) -> None:
        servers = self._servers
        servers.discover()
        for address in servers.masters:
            connection = servers.connection(address)
            if servers.is_comity or "master_replid" not in connection.info(b"replication"):
                raise PsyncForbiddenError("the source does not report its replication offset in INFO")
            if 0 < int(connection.setting(redis_block.REPLICAS) or 0) < redis_block.BLOCKING:
                self.warnings = [COUNTED_AS_REPLICA]
        self._discover()
        for shard in self._shards.values():
            shard.link.answered.wait()
            if shard.link.failure:
                raise shard.link.failure

    def _disconnect(self) -> None:
        for shard in [*self._shards.values(), *self._retired]:
            shard.close()
        self._servers.close()

    def _observe(self, *, discovers: bool) -> dict[Shard, Probe] | None:
        """Ask each master where its stream ends. Return None, and note the problem, if that fails."""
        probes = None
        try:
            if discovers:
                self._discovered_at = time.monotonic()
                self._discover()
                for address, shard in self._shards.items():
                    if "shutdown_in_milliseconds" in self._servers.connection(address).info(b"server"):
                        shard.link.step_aside()
            probes = {shard: self._probe(address) for address, shard in self._shards.items()}
            for shard, probe in probes.items():
                shard.add_probe(probe)
            if discovers and self._is_agreed:
                self._deletions.add_survey(min(probe.at_ms for probe in probes.values()))
            self._problem = "" if self._is_agreed else "the source's masters disagree about their slots"
        except UNAVAILABLE as error:
            self._problem = str(error)
            self._servers.close()
        self._probe_at = time.monotonic() + (PROBE_INTERVAL_S if probes else DISCOVERY_INTERVAL_S)
        return probes

    def _probe(self, address: Address) -> Probe:
        at_ms = now_ms()
        _, info = redis_block.find_master(self._servers, address)
        if "master_replid" not in info:
            raise ValueError("the source does not report its replication offset in INFO")
        return Probe(at_ms, info["master_replid"], int(info["master_repl_offset"]))

    def _discover(self) -> None:
        """Give a shard to each master that has or receives slots, and find the holders of each slot."""
        servers = self._servers
        servers.discover()
        owners = servers.owners or servers.masters[:1]
        if None in owners and any(
            owner is None and holders for owner, holders in zip(owners, self._discovered, strict=False)
        ):
            raise ValueError("a slot of the source has lost its master")  # Its keys are not deleted.
        claims = {address: self._own_slots(address) for address in servers.masters if servers.owners}
        arriving = {address: _arriving_slots(words) for address, words in claims.items()}
        self._is_agreed = all(_owns_all(address, words, owners) for address, words in claims.items())
        masters = [address for address in servers.masters if address in owners or arriving[address]]
        for address in masters:
            if address not in self._shards:
                self._shards[address] = self._shard_for(address, owners, masters)
        for address in self._shards.keys() - masters:
            self._retired.append(self._shards.pop(address))
            self._retired[-1].link.close()
        alone: dict[Address | None, Holders] = {address: (shard,) for address, shard in self._shards.items()}
        holders = [alone.get(owner, ()) for owner in owners]
        for address, slots in arriving.items():
            for slot in slots:
                holders[slot] += alone[address]
        if holders != self._discovered or not self._is_agreed:
            self._deletions.discard_surveys()
        if holders != self._discovered:
            self._discovered, self._discovered_ms = holders, now_ms()

    def _own_slots(self, address: Address) -> list[bytes]:
        """Return a master's slots as it lists them in CLUSTER NODES. Other nodes learn of a move later."""
        try:
            nodes = self._servers.connection(address).call(b"CLUSTER", b"NODES")
            if not isinstance(nodes, bytes):
                raise ValueError(f"CLUSTER NODES failed: {nodes}")
        except UNAVAILABLE:
            shard = self._shards.get(address)
            if address in self._servers.owners or any(shard in holders[1:] for holders in self._discovered):
                raise
            return []  # It has been replaced, and is not yet marked as failed.
        return next((row[8:] for row in map(bytes.split, nodes.splitlines()) if b"myself" in row[2]), [])

    def _shard_for(self, address: Address, owners: Sequence[Address | None], masters: list[Address]) -> Shard:
        """Return the shard of the master that `address` replaces, which may continue there, or a new one."""
        options = self._servers.options_for(address)
        slots = zip(owners, self._discovered, strict=False)
        previous = {holders[0] for owner, holders in slots if owner == address and holders}
        for old_address, shard in self._shards.items():
            if shard in previous and old_address not in masters:
                shard.link.options = options
                return self._shards.pop(old_address)
        link = Link(options, self._arrived, must_connect=not self._discovered)
        return Shard(link, self._root, self._report_loss, self._written)


def _arriving_slots(words: list[bytes]) -> list[int]:
    """Return the slots that are moving to a master key by key."""
    return [int(found[1]) for word in words if (found := re.match(rb"\[(\d+)-<-", word))]


def _owns_all(address: Address, words: list[bytes], owners: Sequence[Address | None]) -> bool:
    """Return whether `owners` gives a master all the slots that it claims."""
    spans = (word.split(b"-") for word in words if word[:1].isdigit())
    return all(set(owners[int(span[0]) : int(span[-1]) + 1]) == {address} for span in spans)


def _find(holders: Holders, database: int, key: bytes) -> Stored | None:
    """Return a key's value from the first shard that has it."""
    for shard in holders:
        store = shard.replica and shard.replica.store
        if store and (found := store.databases.get(database)) and (cell := found.cell(key)):
            return Stored(found.machine.context, cell, store.rejection(cell))
    return None
