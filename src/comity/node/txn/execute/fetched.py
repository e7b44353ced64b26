"""Runs a transaction on this node, on keys that it fetches from several groups.

If the execution accesses further keys, they are fetched too and the transaction is executed again. Its writes
are then committed in all groups, unless a key that it has read has changed.

Of a large collection, only the stored rows that the commands read are fetched, and only their edits are sent
back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.node.dispatch.databases import Databases
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import read_from_groups, submit_or_fail
from comity.node.runtime.errors import OVERLOADED
from comity.node.txn.commit.coordinator import TxnCoordinator
from comity.node.txn.commit.plans import CommitPlan, Parts
from comity.node.txn.lua.databases import NEEDS_CATALOGUE
from comity.node.txn.lua.long_scripts import LongScript, LongScripts
from comity.node.txn.participants import cross_shard_rejection, groups_of_flush, groups_of_listing
from comity.node.txn.reply.node_commands import PUBLISH_COMMANDS, NestedNodeCommands
from comity.node.txn.retries import must_record_flushes
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import DatabaseKey, Transaction
from comity.node.txn.validate import read_sets
from comity.node.txn.validate.lock_free import LockFreeReads
from comity.store.commands import excerpts, migration
from comity.store.commands.two_phase import CHANGED
from comity.store.engines.layout import HASH_BYTES
from comity.store.scripts.database_overlay import DatabaseOverlay
from comity.store.scripts.effects import Read, encode_effects
from comity.store.scripts.fetched_keys import FetchedDatabases, FetchedKeys, Outcome
from comity.store.scripts.listings import Listing, decode_listed_keys, encode_list_keys
from comity.store.scripts.overlay import OUTGROWN
from comity.store.state.key_versions import has_changed

MAX_FETCH_ROUNDS = 100
"""The maximum number of rounds in which one request may fetch undeclared keys."""
MAX_BUNDLE_FETCH_BYTES = 1 << 20
"""A bundle that needs more from one group fails, so that its commands run where their keys are."""
BYTES_PER_ARGUMENT = 64
"""This much fetched data is expected to cost as much time as one argument of a request."""
TOO_MANY_FETCH_ROUNDS = (
    b"-ERR the command accesses too many undeclared keys in other keyspaces or shards: nothing was "
    b"done; pass the keys as arguments\r\n"
)

Fetch = tuple[int, GroupHandle, list[bytes], Callable[[bytes], None]]
"""A database, one of its groups, a command for that group, and the function that stores the reply."""
Run = tuple[DatabaseOverlay, dict[int, Outcome]]
"""The result of one execution: its overlay, and the reads and writes of each database."""


class Attempt(msgspec.Struct, eq=False):
    """The keys that have been fetched for one attempt of a transaction."""

    txn: Transaction
    fetched: FetchedDatabases
    catalogue_version: int
    """The catalogue version with which the keys were routed to groups."""
    fetched_bytes: int = 0
    fetch_rounds: int = 0
    """How often the attempt has fetched further keys that the arguments did not name."""
    confirmed_watches: set[DatabaseKey] = set()
    """The missing watched keys that their groups have found unchanged since the fetch."""


@dataclass(eq=False)
class FetchedKeysExecutor(Stage):
    """The execute stage of the transactions that cannot run on one local replica."""

    databases: Databases
    node_commands: NestedNodeCommands
    long_scripts: LongScripts
    lock_free: LockFreeReads
    coordinator: TxnCoordinator
    _attempt_counter: int = 0
    _fetched_bytes: int = 0
    """The total size of the fetched data that requests still hold, for backpressure."""

    def begin(self, txn: Transaction, database: int, keys: Iterable[DatabaseKey]) -> None:
        """Fetch `keys` and the watched keys, run a transaction on them from `database`, and commit it."""
        self.order.accept(txn)
        txn.database = database
        txn.keys = list(dict.fromkeys([*keys, *((number, read[0]) for number, read in txn.watches)]))
        self._start(txn)

    def _start(self, txn: Transaction) -> None:
        """Start a new attempt, which takes over the keys that are reserved for the transaction."""
        reserved_keys, txn.reserved_keys = txn.reserved_keys, ()
        txn.release()
        self._attempt_counter += 1
        context = self.context
        seed = context.incarnation << 40 | context.node << 32 | self._attempt_counter
        fetched = FetchedDatabases(context.wall_ms, seed, context.format, context.encoding_limits)
        fetched.on_progress = context.timeout_extension.on_progress
        attempt = Attempt(
            txn,
            fetched,
            context.catalogue_version,
        )
        txn.reserved_keys, txn.on_release = reserved_keys, partial(self._release, attempt)
        self._fetch_keys(attempt, txn.keys)

    def _release(self, attempt: Attempt) -> None:
        self._fetched_bytes -= attempt.fetched_bytes
        self.coordinator.release_keys(attempt.txn)

    # -- fetching

    def _fetch_keys(self, attempt: Attempt, keys: Sequence[DatabaseKey]) -> None:
        """Fetch keys. From cluster format 8 on, only the needed parts of a large collection are fetched."""
        limit, version = self.context.request_limits.transaction_bytes, attempt.catalogue_version
        if attempt.txn.request.connection.is_tentative:
            limit = min(limit, MAX_BUNDLE_FETCH_BYTES)
        parts: dict[tuple[int, GroupHandle], list[bytes]] = {}
        for database, key in keys:
            parts.setdefault((database, self.router.tables[database].route_key(key)), []).append(key)

        def command_for(fetched: FetchedKeys, names: list[bytes]) -> list[bytes]:
            if self.context.format < WITH_ENTRY_FORMATS:
                return [migration.READ_KEYS, b"%d" % limit, b"%d" % version, *names]
            return excerpts.encode_fetch(
                limit, version, {key: fetched.wanted_rows(key, limit) for key in names}
            )

        def store(database: int, names: list[bytes], reply: bytes) -> None:
            attempt.fetched.add(database, names, reply.partition(b"\r\n")[2][:-2])

        self._fetch(
            attempt,
            [
                (
                    database,
                    group,
                    command_for(attempt.fetched[database], names),
                    partial(store, database, names),
                )
                for (database, group), names in parts.items()
            ],
        )

    def _fetch_listings(self, attempt: Attempt) -> None:
        """Ask for each missing listing in all the groups that its command covers."""
        fetched, limit = attempt.fetched, self.context.request_limits.transaction_bytes

        def store(database: int, listing: Listing, group: GroupHandle, reply: bytes) -> None:
            number, listed = group.number, decode_listed_keys(reply)
            if number in self.router.migration_sources:
                owns = partial(self.router.still_owns, number)
                listed.places = [place for place in listed.places if owns(place[HASH_BYTES:])]
            fetched[database].listings.setdefault(listing, {})[number] = listed

        fetches: list[Fetch] = []
        for database, keys in fetched.items():
            for listing, args in keys.missing_listings.items():
                command = encode_list_keys(limit, attempt.catalogue_version, listing)
                groups = groups_of_listing(self, database, args)
                fetches += [
                    (database, each, command, partial(store, database, listing, each)) for each in groups
                ]
            keys.missing_listings.clear()
        self._fetch(attempt, fetches)

    def _fetch(self, attempt: Attempt, fetches: list[Fetch]) -> None:
        """Store the reply of each group as it arrives, and then execute the transaction."""
        rejection = self.databases.first_creation_rejection(each[0] for each in fetches)
        if rejection := rejection or cross_shard_rejection(self, [each[1] for each in fetches]):
            self.retries.fail(attempt.txn, rejection)
            return

        def on_reply(store: Callable[[bytes], None], replies: list[bytes]) -> None:
            attempt.fetched_bytes += len(replies[0])
            self._fetched_bytes += len(replies[0])
            # What is fetched may have to be committed elsewhere, like a request of that size.
            self.context.timeout_extension.expect_request(
                len(replies[0]) // BYTES_PER_ARGUMENT, len(replies[0])
            )
            store(replies[0])

        def done(errors: list[bytes]) -> None:
            room = self.context.bounds.waiting_bytes + self.context.request_limits.extra_bytes
            if errors or self._fetched_bytes > room:
                self.retries.fail(attempt.txn, errors[0] if errors else OVERLOADED)
            elif not self.retries.gives_up(attempt.txn):
                self._execute(attempt)

        reads = [(group, [command], partial(on_reply, store)) for _, group, command, store in fetches]
        read_from_groups(reads, done)

    # -- executing

    def _execute(self, attempt: Attempt) -> None:
        """Run the transaction on the keys fetched so far, in slices if it takes long."""
        txn, fetched = attempt.txn, attempt.fetched
        if self.context.catalogue_version != attempt.catalogue_version:
            self._start(txn)  # A key may have migrated to a group with its own version numbers.
            return
        if read_sets.has_swapped_watches(self.router, txn):
            self.retries.fail(txn, CHANGED)
            return
        if not self._confirm_watches(attempt):
            return
        if not txn.is_long:
            overlay, outcomes = self._run(attempt)
            if overlay.abort_reason != OUTGROWN or fetched.is_incomplete:
                self._conclude(attempt, overlay, outcomes)
                return
        if self.retries.drops_bundle(txn):
            return
        txn.is_long = True
        runs: list[Run] = []

        def on_finished(interruption: bytes) -> None:
            self.retries.after_long_run(txn)
            if interruption:
                self.retries.fail(txn, interruption)
            elif self.context.catalogue_version != attempt.catalogue_version:
                self._start(txn)
            else:
                self._conclude(attempt, *runs[0])

        self.long_scripts.start(LongScript(None, lambda: runs.append(self._run(attempt)), on_finished))

    def _confirm_watches(self, attempt: Attempt) -> bool:
        """Return True if the watched keys were unchanged when they were fetched. Otherwise fail the
        transaction, or ask a group about the keys that are in doubt.
        """
        doubtful: dict[tuple[int, GroupHandle], list[Read]] = {}
        for database, watch in attempt.txn.watches:
            key = watch[0]
            if is_changed := has_changed(watch, attempt.fetched[database].version(key)):
                self.retries.fail(attempt.txn, CHANGED)
                return False
            if is_changed is None and (database, key) not in attempt.confirmed_watches:
                group = self.router.tables[database].route_key(key)
                doubtful.setdefault((database, group), []).append(watch)
        if not doubtful:
            return True
        (database, group), watches = doubtful.popitem()
        self._ask_group(attempt, database, group, watches)
        return False

    def _ask_group(self, attempt: Attempt, database: int, group: GroupHandle, watches: list[Read]) -> None:
        """Let a group validate watched keys, as a commit without writes, and then execute the transaction."""

        def on_reply(replies: list[bytes]) -> None:
            if replies[0] == resp.OK:
                attempt.confirmed_watches.update((database, watch[0]) for watch in watches)
                self._execute(attempt)
            elif self.retries.after_watch_check(attempt.txn, replies[0]):
                self._start(attempt.txn)

        submit_or_fail(group, [encode_effects(watches, [], 0)], on_reply)

    def _run(self, attempt: Attempt) -> Run:
        txn, connection = attempt.txn, attempt.txn.request.connection
        overlay = DatabaseOverlay(
            attempt.fetched,
            txn.database,
            partial(self.databases.parse_index, connection),
            partial(groups_of_flush, self.router),
            lambda database, key: self.router.tables[database].route_key(key).number,
        )
        overlay.set_protocol(connection.protocol)
        overlay.is_caught_up = txn.is_caught_up
        txn.reply = txn.execute(overlay)
        return overlay, overlay.outcomes()

    def _conclude(self, attempt: Attempt, overlay: DatabaseOverlay, outcomes: dict[int, Outcome]) -> None:
        """Fetch what a run has missed, or pass a complete run to the next stage."""
        txn, fetched = attempt.txn, attempt.fetched
        if fetched.is_incomplete:
            # `FetchedKeys` bounds the rounds that fetch rows.
            attempt.fetch_rounds += any(
                keys.missing_keys or keys.missing_listings for keys in fetched.values()
            )
            if attempt.fetch_rounds > MAX_FETCH_ROUNDS:
                self.retries.fail(txn, TOO_MANY_FETCH_ROUNDS)
            elif missing := fetched.keys_to_fetch():
                self._fetch_keys(attempt, missing)
            else:
                self._fetch_listings(attempt)
        elif (
            (not overlay.abort_reason and must_record_flushes(txn, overlay))
            or overlay.abort_reason == NEEDS_CATALOGUE
            or (overlay.script_flushed_all and not txn.is_caught_up)
        ):
            txn.release()
            self.retries.catch_up(txn, partial(self._start, txn))
        elif overlay.abort_reason:
            self.retries.fail(txn, overlay.abort_reason)
        else:
            parts, growing = read_sets.of_fetched_keys(self.router, txn, fetched, overlay, outcomes)
            # A migration may have started since the fetch.
            if rejection := cross_shard_rejection(self, parts.groups, growing):
                self.retries.fail(txn, rejection)
            else:
                self._commit(
                    txn, parts, [args for args in overlay.effects if args[0].upper() in PUBLISH_COMMANDS]
                )

    def _commit(self, txn: Transaction, parts: Parts, publications: list[list[bytes]]) -> None:
        """Commit the writes of a run, or only validate its reads if it wrote nothing."""

        def join(_: list[bytes]) -> bytes:
            self.node_commands.publish(publications)
            return txn.reply

        plan = CommitPlan(txn, parts, [], join, self.context.catalogue_version)
        plan.reexecute = partial(self._start, txn)
        if any(part.commands for part in parts.values()):
            self.coordinator.begin(plan)
            txn.release()
        else:
            txn.release()
            self.lock_free.validate_reads(plan, parts)
