"""The `Source` for a Redis or Valkey server, Sentinel deployment or cluster that permits PSYNC.

Each master has a copy of its own, and a key is read from the copy of the master that owns its slot. Thus the
deletion with which a key leaves its old master cannot overtake its arrival on the new one. `deletions` covers
the time in which neither copy has the key. `layout` finds the masters and their slots, and `ending` decides
when a cutover has every write.
"""

import sqlite3
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from tempfile import TemporaryDirectory
from typing import Any

from comity.ops.follow import redis_block
from comity.ops.follow.psync import ending
from comity.ops.follow.psync.deletions import HeldDeletions
from comity.ops.follow.psync.ending import Action, Outcome
from comity.ops.follow.psync.layout import UNAVAILABLE, Holders, Layout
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
END_WAIT_S, END_POLL_S = 0.5, 0.001
"""How long an attempt to end waits for the copies to reach its probe: in all, and at a time."""
TIMEOUTS = {"socket_connect_timeout": 3.0, "socket_timeout": 10.0}
"""These are short, because a server that has failed holds up the search for its successor."""


@dataclass(frozen=True, kw_only=True)
class _Confirmation:
    """What an attempt to end has noted on entering `Stage.CONFIRMING`."""

    probes: dict[Shard, Probe]
    deadline: float
    libraries: dict[bytes, bytes]
    had_same_layout: bool


@dataclass(kw_only=True)
class _End:
    """All that belongs to one call of `mark_end`."""

    needs_block: bool
    """Whether this process has blocked the writes. Otherwise the operator has stopped the writers."""
    mark: dict[Shard, Probe] = field(default_factory=dict)
    """Where each stream ended. Empty until the servers have replied."""
    state: ending.State = field(default_factory=ending.State)
    confirmation: _Confirmation | None = None


class PsyncSource:
    """A local copy that is kept by replication. `options` come from `source_options`.

    The constructor raises `PsyncForbiddenError`, or the error with which the source cannot be reached.
    """

    def __init__(
        self, options: dict[str, Any], master_name: str = "", wants: Wants = lambda *_: True
    ) -> None:
        self._servers, self._wants = SourceServers(TIMEOUTS | options, master_name), wants
        self._arrived = threading.Event()
        self._layout = Layout(self._servers, self._new_shard)
        self._deletions = HeldDeletions()
        self._written: bytearray | None = bytearray(FILTER_BYTES)
        """The filter of all `LoadedRuns`. None once it is too late for `first_copy`."""
        self._has_reported_load = False
        self._changes = Changes()
        self._losses: dict[tuple[int, bytes, str], None] = {}
        self._aliases: set[bytes] = set()
        self._problem = ""
        self._probe_at = self._discovered_at = float("-inf")
        self._has_blocked = False
        """Whether `block_writes` was called since the last mark."""
        self._end = _End(needs_block=False)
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
        shards = self._layout.shards.values()
        problems = [
            f"{host}:{port}: {s.link.problem}"
            for (host, port), s in self._layout.shards.items()
            if s.link.problem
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
        return sorted({number for _, store in self._layout.stores() for number in store.databases})

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database once, from the hash `start` on."""

        def walk(shard: Shard, store: ScratchStore) -> Iterator[tuple[bytes, Stored]]:
            found, has_all = store.databases[database], self._layout.holders == [(shard,)]
            for key, cell in found.cells(start):
                if has_all or self._is_read_from(shard, database, key):
                    yield key, Stored(found.machine.context, cell, store.rejection(cell))

        return in_order(
            walk(shard, store) for shard, store in self._layout.stores() if database in store.databases
        )

    def first_copy(self, database: int) -> Iterator[Portion] | None:
        """Return the keys as the snapshots had them, unless most would have to be looked up."""
        found = {
            s: store.databases[database].loaded
            for s, store in self._layout.stores()
            if database in store.databases
        }
        usable = {
            shard: runs
            for shard, runs in found.items()
            if runs and not (runs.is_taken or runs.is_closed) and runs.run_keys > runs.other_writes
        }
        return self._portions(database, usable) if len(usable) == len(found) else None

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return a key's value, which may have expired, or None."""
        return _find(self._layout.holders_of(key), database, key)

    def may_be_moving(self, database: int, key: bytes) -> bool:
        """Return whether a key that `find` lacks may be between two masters. `advance` reports it later."""
        return self._deletions.holds(database, key)

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library that any master has, by name."""
        return {name: code for _, store in self._layout.stores() for name, code in store.libraries.items()}

    def block_writes(self) -> None:
        """Make every node reject writes until the operator lifts the block."""
        redis_block.block(self._servers)
        self._has_blocked = True

    def mark_end(self) -> None:
        """Note where the source's changes end."""
        self._end = _End(needs_block=self._has_blocked)
        self._has_blocked = False  # By the next mark, this block may have been lifted on purpose.
        self._mark()

    def confirm_end(self) -> bool:
        """Make one attempt to confirm that `advance` has reported every change up to the mark, and that none
        but expiries follow. `ending` decides each step, and explains them.
        """
        end, outcome = self._end, Outcome.DONE
        end.state, end.confirmation = ending.new_attempt(end.state), None
        while True:
            observed = self._observed(outcome)
            end.state, action = ending.step(end.state, observed)
            if action is Action.FAIL:
                raise WritesNotBlockedError(f"clients are still writing to {observed.late_writes_to}")
            if action in (Action.RETRY, Action.FINISH):
                return action is Action.FINISH
            outcome = self._perform(action)

    def seen_aliases(self) -> set[bytes] | None:
        """Return the names that have been search aliases, or None while a snapshot may bring more."""
        return set(self._aliases) if self._is_complete() else None

    def close(self) -> None:
        """Disconnect, and delete the copy."""
        self._resources.close()

    # -- the copies

    def _is_complete(self) -> bool:
        return all(shard.is_complete for shard in self._layout.shards.values())

    def _as_of_ms(self) -> int:
        return min(shard.as_of_ms for shard in self._layout.shards.values())

    def _is_read_from(self, shard: Shard, database: int, key: bytes) -> bool:
        holders = self._layout.holders_of(key)
        return shard in holders and not _find(holders[: holders.index(shard)], database, key)

    def _portions(self, database: int, loaded: dict[Shard, LoadedRuns]) -> Iterator[Portion]:
        try:
            for shard, portions in [(shard, runs.take()) for shard, runs in loaded.items()]:
                for run, keys in portions:
                    if self._layout.holders != [(shard,)]:
                        run[:] = [each for each in run if self._is_read_from(shard, database, each[0])]
                    yield Portion(run, keys)
        finally:
            for runs in loaded.values():
                runs.close()

    def _drop_unused_runs(self) -> None:
        self._written = None
        for _, store in self._layout.stores():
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
            for shard in self._layout.shards.values():
                before = shard.replica
                if shard.advance(time.monotonic() + SLICE_S / len(self._layout.shards)):
                    self._arrived.set()
                self._changes.everything |= shard.replica is not before
                if shard.replica:
                    keys, databases = shard.replica.store.take_changes()
                    self._changes.databases |= databases
                    for database, key in keys:
                        self._changes.add(database, key)
            # Until it has caught up, a slot's new holder may have only a part of a value.
            is_early = len(self._layout.holders) > 1 and self._as_of_ms() < self._layout.discovered_ms
            if not self._layout.is_adopted and self._is_complete() and not is_early:
                self._layout.adopt(self._changes)
        except SpoolError as error:
            raise OSError(str(error)) from error
        except (StoreError, sqlite3.OperationalError) as error:
            raise OSError(f"cannot keep a copy in a temporary directory (see TMPDIR): {error}") from error

    # -- the end

    def _observed(self, outcome: Outcome) -> ending.Observed:
        layout, changes, mark, latest = self._layout, self._changes, self._end.mark, self._end.confirmation
        late = (at for at, shard in layout.shards.items() if shard.replica and shard.replica.has_late_writes)
        return ending.Observed(
            outcome=outcome,
            is_marked=bool(mark),
            late_writes_to=next((f"{host}:{port}" for host, port in late), ""),
            has_changed_keys=bool(changes.keys),
            has_changed_databases=changes.everything or bool(changes.databases),
            has_losses=bool(self._losses),
            has_reached_mark=_has_reached(mark),
            has_failed_over=self._has_failed_over(),
            has_reached_probe=latest is not None and _has_reached(latest.probes),
            is_out_of_time=latest is not None and time.monotonic() >= latest.deadline,
            had_same_layout=latest is not None and latest.had_same_layout,
            has_changed_libraries=latest is not None and latest.libraries != self.libraries(),
            is_layout_settled=layout.is_agreed and layout.is_adopted,
            next_survey=self._deletions.next_survey,
            awaited_survey=self._deletions.awaited_survey,
        )

    def _perform(self, action: Action) -> Outcome:
        match action:
            case Action.MARK:
                return self._mark()
            case Action.PROBE:
                return self._begin_confirmation()
            case Action.APPLY:
                self._work(END_POLL_S)
            case Action.REREAD:
                return self._reread()
            case Action.CHECK_BLOCK:
                blocked = self._layout.shards if self._end.needs_block else ()
                return Outcome.DONE if redis_block.has_kept_block(self._servers, blocked) else Outcome.FAILED
        return Outcome.DONE

    def _mark(self) -> Outcome:
        self._end.mark = self._observe(discovers=True) or {}
        for shard, probe in self._end.mark.items():
            shard.mark_end(probe)
        return Outcome.DONE if self._end.mark else Outcome.FAILED

    def _begin_confirmation(self) -> Outcome:
        if not (probes := self._observe(discovers=True)):
            return Outcome.FAILED
        has_same_masters = self._end.mark.keys() == probes.keys() and not self._has_failed_over()
        self._end.confirmation = _Confirmation(
            probes=probes,
            deadline=time.monotonic() + END_WAIT_S,
            libraries=self.libraries(),
            had_same_layout=has_same_masters and self._layout.is_adopted,
        )
        self._work(END_POLL_S)
        return Outcome.DONE

    def _reread(self) -> Outcome:
        try:
            found = [
                reread_doubtful_keys(self._servers, store, self._wants) for _, store in self._layout.stores()
            ]
        except UNAVAILABLE as error:
            self._problem = str(error)
            self._servers.close()
            return Outcome.FAILED
        self._work(0)
        return Outcome.REPLACED_KEYS if any(found) else Outcome.DONE

    def _has_failed_over(self) -> bool:
        """Return whether the mark may be out of reach, because a stream is no longer the marked one."""
        return any(
            shard not in self._layout.shards.values()
            or (shard.link.history and shard.link.history.replication_id != probe.replication_id)
            for shard, probe in self._end.mark.items()
        )

    # -- the servers

    def _connect(self) -> None:
        servers = self._servers
        servers.discover()
        for address in servers.masters:
            connection = servers.connection(address)
            if servers.is_comity or "master_replid" not in connection.info(b"replication"):
                raise PsyncForbiddenError("the source does not report its replication offset in INFO")
        self._discover()
        for shard in self._layout.shards.values():
            shard.link.answered.wait()
            if shard.link.failure:
                raise shard.link.failure

    def _disconnect(self) -> None:
        for shard in [*self._layout.shards.values(), *self._layout.retired]:
            shard.close()
        self._servers.close()

    def _observe(self, *, discovers: bool) -> dict[Shard, Probe] | None:
        """Ask each master where its stream ends. Return None, and note the problem, if that fails."""
        probes = None
        try:
            if discovers:
                self._discovered_at = time.monotonic()
                self._discover()
                for address, shard in self._layout.shards.items():
                    if "shutdown_in_milliseconds" in self._servers.connection(address).info(b"server"):
                        shard.link.step_aside()
            probes = {shard: self._probe(address) for address, shard in self._layout.shards.items()}
            for shard, probe in probes.items():
                shard.add_probe(probe)
            if discovers and self._layout.is_agreed:
                self._deletions.add_survey(min(probe.at_ms for probe in probes.values()))
            self._problem = (
                "" if self._layout.is_agreed else "the source's masters disagree about their slots"
            )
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
        if not self._layout.discover():
            self._deletions.discard_surveys()

    def _new_shard(self, options: dict[str, Any]) -> Shard:
        link = Link(options, self._arrived, must_connect=not self._layout.discovered)
        return Shard(link, self._root, self._report_loss, self._written)


def _has_reached(probes: dict[Shard, Probe]) -> bool:
    return all(shard.has_reached(probe) for shard, probe in probes.items())


def _find(holders: Holders, database: int, key: bytes) -> Stored | None:
    """Return a key's value from the first shard that has it."""
    for shard in holders:
        store = shard.replica and shard.replica.store
        if store and (found := store.databases.get(database)) and (cell := found.cell(key)):
            return Stored(found.machine.context, cell, store.rejection(cell))
    return None
