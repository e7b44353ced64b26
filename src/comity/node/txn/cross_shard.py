"""Optimistic execution of commands, scripts and transactions that access keys of several groups.

This node fetches the keys and executes the request speculatively on an overlay (a private write buffer above
the fetched values). If the execution accesses further keys, they are fetched too and the request is executed
again. `TxnCoordinator` then commits the writes in all groups, unless a key that was read has changed.

Of a large collection, only the stored rows that the commands read are fetched, and only their edits are sent
back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.node.clients.command_info import ADDS, LOG, CommandInfo
from comity.node.clients.connection import NO_GROUP, ClientRequest, Connection
from comity.node.dispatch.catalogue_lease import CatalogueLease
from comity.node.dispatch.databases import Databases
from comity.node.dispatch.local import Commands
from comity.node.dispatch.tracking import keys_read
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.coordinator import CONTENTION_ERROR, TxnCoordinator
from comity.node.txn.databases import groups_of_flush
from comity.node.txn.long_scripts import LongScript, LongScripts
from comity.node.txn.model import Txn, TxnParticipant
from comity.node.txn.read_only import ReadOnlyTxns
from comity.node.txn.script_databases import NEEDS_CATALOGUE, groups_of_listing
from comity.replica import LINEARIZABLE
from comity.store.command_table import keys_of, names_with_flag
from comity.store.commands import excerpts, migration, two_phase
from comity.store.commands.databases import names_database
from comity.store.commands.transfers import DEPART
from comity.store.engines.layout import HASH_BYTES
from comity.store.scripts.database_overlay import DatabaseOverlay, parse_transfer
from comity.store.scripts.effects import Read, with_format_check
from comity.store.scripts.fetched_keys import FetchedDatabases, Outcome
from comity.store.scripts.listings import Listing, as_read, decode_listed_keys, encode_list_keys
from comity.store.scripts.overlay import OUTGROWN

PUBLISH_COMMANDS = names_with_flag("publishes")
MAX_FETCH_ROUNDS = 100
"""The maximum number of rounds in which one request may fetch undeclared keys."""
MAX_LONG_RETRIES = 5
"""The number of conflicts after which the request deadline also applies to a long script."""
TOO_MANY_FETCH_ROUNDS = (
    b"-ERR the command accesses too many undeclared keys in other keyspaces or shards: nothing was "
    b"done; pass the keys as arguments\r\n"
)

ONCE_ACROSS_DATABASES = (
    b"-CROSSSLOT a command that names a database cannot be used with CLIENT ONCE: nothing was done\r\n"
)

DatabaseKey = tuple[int, bytes]
"""A key, as (database, name)."""
Attempt = tuple[DatabaseOverlay, bytes, dict[int, Outcome]]
"""The result of one execution: its overlay, its reply, and the reads and writes of each database."""

MIGRATION_ERRORS = frozenset({HELD, MOVED, migration.MOVED})
"""The errors with which a group reports that its keys have migrated or are migrating."""


class CrossShardRequest(msgspec.Struct, eq=False):
    """The state of one client request that accesses keys of several groups."""

    request: ClientRequest
    database: int
    """The database in which the request starts."""
    keys: list[DatabaseKey]
    execute: Callable[[DatabaseOverlay], bytes]
    """Executes the request on an overlay, which buffers its writes, and returns the reply."""
    requeue: Callable[[], None]
    """Puts the command back in the client's queue, if a key is migrating."""
    watches: tuple[tuple[int, Read], ...] = ()
    """The watched keys, each with its database."""
    fetched: FetchedDatabases | None = None
    pending_fetches: int = 0
    fetch_rounds: int = 0
    """How often the request has fetched further keys that its arguments did not name."""
    retry_count: int = 0
    """The number of earlier attempts that were aborted by a conflict."""
    reserved_keys: Collection[bytes] = ()
    """The keys reserved for this request in the wait queue; other transactions of this node wait for them."""
    fetched_bytes: int = 0
    """The size in bytes of the fetched data."""
    error: bytes = b""
    """The error that a fetch ended with, or empty."""
    catalogue_version: int = 0
    """The catalogue version with which the keys were routed to groups."""
    is_long: bool = False
    """Whether the request contains a script that has to run in slices."""
    is_caught_up: bool = False
    """Whether this node has caught up with the metadata group since the request arrived."""


def _reply_ok(_: list[bytes]) -> bytes:
    return resp.OK


def _store_keys(state: CrossShardRequest, database: int, keys: list[bytes], reply: bytes) -> None:
    assert state.fetched is not None
    state.fetched[database].add(keys, reply.partition(b"\r\n")[2][:-2])


@dataclass(eq=False)
class CrossShardExecutor(Commands):
    """The executor that fetches keys from several groups, runs a request on them, and commits its writes."""

    coordinator: TxnCoordinator
    read_only: ReadOnlyTxns
    publish: Callable[[list[bytes]], None]
    """Runs a PUBLISH or SPUBLISH command that a script issued, after the script has committed."""
    long_scripts: LongScripts
    databases: Databases
    lease: CatalogueLease
    _attempt_counter: int = 0
    _fetched_bytes: int = 0
    """The total size of the fetched data that requests still hold, for backpressure."""

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster format version supports cross-shard transactions."""
        return self.coordinator.is_enabled

    def submit(self, request: ClientRequest) -> None:
        """Execute a single command whose keys are in several groups or databases."""
        connection, info, args = request.connection, request.info, request.commands[0]
        requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
        if info.name != "mset" or len(args) % 2 == 0:
            keys = self._keys_of_command(connection, info, args)
            if isinstance(keys, bytes):
                self.clients.answer(connection, keys)
                return
            if info.admission_class == ADDS and (error := self.oom_rejection(connection, info, args)):
                self.clients.answer(connection, error, info, args)
                return
            if connection.tracking is not None:
                connection.tracking.script_reads.update(keys_read(args))
            self.begin(
                connection,
                info,
                keys,
                lambda overlay: overlay.execute_in_transaction(args),
                requeue,
            )
            return
        sets = [
            (self.router.tables[connection.database].route_key(args[at]), [b"SET", args[at], args[at + 1]])
            for at in range(1, len(args), 2)
        ]
        rejection = self.coordinator.execute(connection, info, sets, (), _reply_ok, requeue, adds=True)
        if rejection is not None:
            self.clients.answer(connection, rejection)

    def oom_rejection(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
        """Return the error for a command that may add data, if all its keys are in groups at `maxmemory`. As
        in Redis, it does not matter whether it would write. Otherwise the commit checks the groups that grow.
        """
        keys = self._keys_of_command(connection, info, args)
        if isinstance(keys, bytes) or (info.may_name_database and len(keys) < 2):
            return None  # The target database does not exist yet.
        errors = [self.router.tables[database].route_key(key).oom_rejection() for database, key in keys]
        return errors[0] if all(errors) else None

    def _keys_of_command(
        self, connection: Connection, info: CommandInfo, args: list[bytes]
    ) -> list[DatabaseKey] | bytes:
        """Return the keys to fetch for a single command, or the error reply if it is invalid."""
        selected = connection.next_database
        if not (info.may_name_database and names_database(args, selected)):
            return [(selected, key) for key in keys_of(info.command, args)]
        if info.name == "client":
            return ONCE_ACROSS_DATABASES
        transfer = parse_transfer(args, selected, partial(self.databases.parse_index, connection))
        if isinstance(transfer, bytes):
            return transfer
        source, target = (selected, transfer.source_key), (transfer.target_database, transfer.target_key)
        # A missing database is created only once the source key has been found.
        return [source, target] if self.router.tables[transfer.target_database].exists else [source]

    def watch(self, connection: Connection, keys: list[bytes], requeue: Callable[[], None]) -> bytes | None:
        """Start a WATCH of keys in several groups. Return an error, or None if the reply comes later."""
        parts: dict[int, tuple[GroupHandle, list[bytes]]] = {}
        for key in dict.fromkeys(keys):
            group = self.router.tables[connection.database].route_key(key)
            parts.setdefault(group.number, (group, []))[1].append(key)
        rejection = self.coordinator.rejection([group for group, _ in parts.values()])
        if rejection is HELD:
            connection.outstanding += 1
            requeue()
            return None
        if rejection is not None:
            return rejection
        connection.add_outstanding(LOG, NO_GROUP)
        info = self.admission.command_index.by_name[b"WATCH"]
        request = ClientRequest(connection, self, info, LOG, LINEARIZABLE, [], self.context.now_ns)
        pending = set(parts)

        def on_versions(number: int, group_keys: list[bytes], replies: list[bytes]) -> None:
            """Record the versions that one group has returned, and reply once all groups have answered."""
            pending.discard(number)
            if request.done:
                return
            if replies[0][:1] != b"$":
                if replies[0] in MIGRATION_ERRORS:
                    request.done = True
                    requeue()
                else:
                    self.clients.deliver([request], [replies[0]])
                return
            connection.add_watches(number, group_keys, two_phase.decode_versions_reply(replies[0]))
            if not pending:
                connection.confirm_watch()
                self.clients.deliver([request], [resp.OK])

        for group, group_keys in parts.values():
            command = two_phase.encode_versions(self.context.catalogue_version, group_keys)
            submit_or_fail(group, [command], partial(on_versions, group.number, group_keys))
        return None

    def begin(
        self,
        connection: Connection,
        info: CommandInfo,
        keys: Iterable[DatabaseKey],
        execute: Callable[[DatabaseOverlay], bytes],
        requeue: Callable[[], None],
        watches: Iterable[tuple[int, Read]] = (),
        database: int | None = None,
    ) -> None:
        """Fetch `keys`, run `execute` on them, and commit the result.

        `requeue` puts the command back in the client's queue if a key is migrating. The request starts in
        `database`, by default the connection's.
        """
        connection.add_outstanding(LOG, NO_GROUP)
        request = ClientRequest(connection, self, info, LOG, LINEARIZABLE, [], self.context.now_ns)
        watches = tuple(watches)
        all_keys = list(dict.fromkeys([*keys, *((number, read[0]) for number, read in watches)]))
        selected = connection.database if database is None else database
        self._start(CrossShardRequest(request, selected, all_keys, execute, requeue, watches))

    def _restart(self, state: CrossShardRequest, reserved_keys: Collection[bytes]) -> None:
        """Restart a request after a conflict, now that the wait queue has reserved its keys."""
        state.reserved_keys = reserved_keys
        self._start(state)

    def _start(self, state: CrossShardRequest) -> None:
        self._attempt_counter += 1
        seed = self.context.incarnation << 40 | self.context.node << 32 | self._attempt_counter
        context = self.context
        state.fetched = FetchedDatabases(context.wall_ms, seed, context.format, context.encoding_limits)
        state.error = b""
        state.catalogue_version = self.context.catalogue_version
        self._fetch(state, state.keys)

    def _fetch(self, state: CrossShardRequest, keys: Sequence[DatabaseKey]) -> None:
        parts: dict[int, tuple[GroupHandle, int, list[bytes]]] = {}
        for database, key in keys:
            group = self.router.tables[database].route_key(key)
            parts.setdefault(group.number, (group, database, []))[2].append(key)
        rejection = self.databases.first_creation_rejection(database for database, _ in keys)
        if self._reject(state, rejection) or self._reject_if_unavailable(
            state, [group for group, _, _ in parts.values()]
        ):
            self._release(state)
            return
        state.pending_fetches = len(parts)
        for group, database, group_keys in parts.values():
            command = self._fetch_command(state, database, group_keys)
            store = partial(_store_keys, state, database, group_keys)
            submit_or_fail(group, [command], partial(self._on_fetched, state, store))
        if not parts and not self._execute_or_fetch_more(state):
            self._release(state)

    def _fetch_listings(self, state: CrossShardRequest, fetched: FetchedDatabases) -> None:
        """Ask for each missing listing in all the groups that its command covers."""
        parts = [
            (database, listing, group)
            for database, keys in fetched.items()
            for listing, args in keys.missing_listings.items()
            for group in groups_of_listing(self.databases, database, args)
        ]
        rejection = self.databases.first_creation_rejection(database for database, _, _ in parts)
        if self._reject(state, rejection or self.coordinator.rejection([group for _, _, group in parts])):
            self._release(state)
            return
        state.pending_fetches, limit = len(parts), self.context.request_limits.transaction_bytes
        for keys in fetched.values():
            keys.missing_listings.clear()

        def store(database: int, listing: Listing, number: int, reply: bytes) -> None:
            listed = decode_listed_keys(reply)
            if number in self.router.migration_sources:
                owns = partial(self.router.still_owns, number)
                listed.places = [place for place in listed.places if owns(place[HASH_BYTES:])]
            fetched[database].listings.setdefault(listing, {})[number] = listed

        for database, listing, group in parts:
            done = partial(self._on_fetched, state, partial(store, database, listing, group.number))
            submit_or_fail(group, [encode_list_keys(limit, state.catalogue_version, listing)], done)

    def _fetch_command(self, state: CrossShardRequest, database: int, keys: list[bytes]) -> list[bytes]:
        """Return the command that fetches keys from one group. From cluster format version 8 on, it fetches
        only the needed parts of a large collection; before that, whole values.
        """
        limit, fetched = self.context.request_limits.transaction_bytes, state.fetched
        if self.context.format < WITH_ENTRY_FORMATS:
            return [migration.READ_KEYS, b"%d" % limit, b"%d" % state.catalogue_version, *keys]
        assert fetched is not None
        return excerpts.encode_fetch(
            limit, state.catalogue_version, {key: fetched[database].wanted_rows(key, limit) for key in keys}
        )

    def _reject_if_unavailable(
        self, state: CrossShardRequest, groups: list[GroupHandle], growing: Sequence[GroupHandle] = ()
    ) -> bool:
        """Check whether these groups can take part in a transaction now. If not, fail the request, or requeue
        it if its keys are migrating, and return True.

        `growing` are the groups that would gain data, so their memory limits apply.
        """
        return self._reject(state, self.coordinator.rejection(groups, growing))

    def _reject(self, state: CrossShardRequest, rejection: bytes | None) -> bool:
        """Fail a request with `rejection`, or requeue it if that is `HELD`. Return False if it is None."""
        if rejection is HELD:
            state.request.done = True
            state.requeue()
        elif rejection is not None:
            self.clients.deliver([state.request], [rejection])
        return rejection is not None

    def _on_fetched(
        self, state: CrossShardRequest, store: Callable[[bytes], None], replies: list[bytes]
    ) -> None:
        """Pass one group's reply to `store`, and execute the request once all groups have replied."""
        state.pending_fetches -= 1
        if replies[0][:1] == b"$":
            state.fetched_bytes += len(replies[0])
            self._fetched_bytes += len(replies[0])
            store(replies[0])
            room = self.context.bounds.waiting_bytes + self.context.request_limits.extra_bytes
            if self._fetched_bytes > room:
                state.error = OVERLOADED
        else:
            state.error = state.error or replies[0]
        if state.pending_fetches:
            return
        if state.error in MIGRATION_ERRORS:
            state.request.done = True
            state.requeue()
        elif state.error:
            self.clients.deliver([state.request], [state.error])
        elif self._execute_or_fetch_more(state):
            return
        self._release(state)

    def _release(self, state: CrossShardRequest) -> None:
        """Drop a request's fetched keys, and release the keys that it has reserved."""
        self._fetched_bytes -= state.fetched_bytes
        state.fetched, state.fetched_bytes = None, 0
        reserved_keys, state.reserved_keys = state.reserved_keys, ()
        if reserved_keys:
            self.coordinator.release_keys(reserved_keys)

    def _execute_or_fetch_more(self, state: CrossShardRequest) -> bool:
        """Execute the request on the keys fetched so far. Return True if it started to fetch more."""
        self._speculate(state)
        return state.pending_fetches > 0

    def _watched_database_swapped(self, state: CrossShardRequest) -> bool:
        epoch = state.request.connection.watch_epoch
        return any(self.router.swap_epochs.get(database, 0) > epoch for database, _ in state.watches)

    def _speculate(self, state: CrossShardRequest) -> None:
        """Execute the request on the fetched keys. Then fetch further keys that it needs, or commit its
        writes, or validate its reads if it wrote nothing.
        """
        fetched, request = state.fetched, state.request
        assert fetched is not None
        late_ns = self.context.now_ns - self.context.request_timeout_ns
        if request.connection.closed or request.arrived_ns < late_ns:
            self.clients.deliver([request], [CONTENTION_ERROR])
            return
        # A key may have migrated to a group with its own version numbers.
        if self.context.catalogue_version != state.catalogue_version:
            self._fetch_again(state)
            return
        if self._watched_database_swapped(state) or any(
            fetched[database].version(read[0]) != read[1:] for database, read in state.watches
        ):
            self.clients.deliver([request], [resp.null_array(request.connection.protocol)])
            return
        run = partial(self._run, state, fetched)
        if not state.is_long:
            overlay, reply, outcomes = run()
            if overlay.abort_reason != OUTGROWN or fetched.is_incomplete:
                self._conclude(state, overlay, reply, outcomes)
                return
        state.is_long = True
        state.pending_fetches += 1  # Keeps the fetched keys until the script ends.
        results: list[Attempt] = []
        on_finished = partial(self._on_long_script_finished, state, results)
        self.long_scripts.start(LongScript(None, lambda: results.append(run()), on_finished))

    def _run(self, state: CrossShardRequest, fetched: FetchedDatabases) -> Attempt:
        connection = state.request.connection
        overlay = DatabaseOverlay(
            fetched,
            state.database,
            partial(self.databases.parse_index, connection),
            partial(groups_of_flush, self.router),
            lambda database, key: self.router.tables[database].route_key(key).number,
        )
        overlay.set_protocol(connection.protocol)
        overlay.is_caught_up = state.is_caught_up
        reply = state.execute(overlay)
        return overlay, reply, overlay.outcomes()

    def _catch_up_and_restart(self, state: CrossShardRequest) -> None:
        """Run a request again once this node has the current databases and function libraries."""
        retry = msgspec.structs.replace(
            state, is_caught_up=True, fetched=None, fetched_bytes=0, fetch_rounds=0, reserved_keys=()
        )

        def done(error: bytes | None) -> None:
            if not self._reject(retry, error):
                self._start(retry)

        self.lease.catch_up(done)

    def _fetch_again(self, state: CrossShardRequest) -> None:
        self._fetched_bytes -= state.fetched_bytes
        state.fetched_bytes = state.fetch_rounds = 0
        self._start(state)

    def _on_long_script_finished(
        self, state: CrossShardRequest, results: list[Attempt], interruption: bytes
    ) -> None:
        state.pending_fetches -= 1
        if state.retry_count < MAX_LONG_RETRIES:
            state.request.arrived_ns = self.context.now_ns  # The run does not count against the deadline.
        if interruption:
            self.clients.deliver([state.request], [interruption])
        elif self.context.catalogue_version != state.catalogue_version:
            self._fetch_again(state)
        else:
            self._conclude(state, *results[0])
        if not state.pending_fetches:
            self._release(state)

    def _conclude(
        self, state: CrossShardRequest, overlay: DatabaseOverlay, reply: bytes, outcomes: dict[int, Outcome]
    ) -> None:
        """Act on the result of an execution, as `_speculate` describes."""
        fetched, request = state.fetched, state.request
        assert fetched is not None
        if fetched.is_incomplete:
            # `FetchedKeys` bounds the rounds that fetch rows.
            state.fetch_rounds += any(keys.missing_keys or keys.missing_listings for keys in fetched.values())
            if state.fetch_rounds > MAX_FETCH_ROUNDS:
                self.clients.deliver([request], [TOO_MANY_FETCH_ROUNDS])
            elif missing := fetched.keys_to_fetch():
                self._fetch(state, missing)
            else:
                self._fetch_listings(state, fetched)
            return
        if overlay.abort_reason == NEEDS_CATALOGUE or (overlay.script_flushed_all and not state.is_caught_up):
            self._catch_up_and_restart(state)
            return
        if overlay.abort_reason:
            self.clients.deliver([request], [overlay.abort_reason])
            return
        parts: dict[int, TxnParticipant] = {}
        groups: dict[int, GroupHandle] = {}
        growing: list[GroupHandle] = []
        for number in sorted(overlay.flushed_groups):
            groups[number] = self.router.serving_handle(number)
            parts[number] = TxnParticipant()
            parts[number].commands.append([b"FLUSHDB"])
        # The watched keys are validated at the commit too, even if no command has read them.
        accesses = [(database, read[0], read, list[list[bytes]]()) for database, read in state.watches]
        accesses += [(database, *access) for database, outcome in outcomes.items() for access in outcome]
        needs_memory = overlay.needs_memory or request.info.admission_class == ADDS
        for database, key, read, commands in accesses:
            group = self.router.tables[database].route_key(key)
            groups[group.number] = group
            part = parts.setdefault(group.number, TxnParticipant())
            part.watches.append(read)
            part.commands += commands
            if needs_memory and commands and commands[0][0] not in (b"DEL", DEPART):
                growing.append(group)
        for keys in fetched.values():
            for listing, results in keys.listings.items():
                for number, result in results.items():
                    groups[number] = self.router.serving_handle(number)
                    part = parts.setdefault(number, TxnParticipant())
                    part.watches.append(as_read(listing, result.digest))
                    part.commands.append([b"DBSIZE"])  # It locks the whole group until the commit.
        for part in parts.values():
            if part.commands:
                part.watches = with_format_check(part.watches, overlay.format, not needs_memory)
        published = [args for args in overlay.effects if args[0].upper() in PUBLISH_COMMANDS]

        def join(_: list[bytes]) -> bytes:
            """Send the messages that the request published, and return its reply. This runs after
            the commit.
            """
            for args in published:
                self.publish(args)
            return reply

        if not parts:
            self.clients.deliver([request], [join([])])
            return
        # A migration may have started since the fetch.
        if self._reject_if_unavailable(state, list(groups.values()), growing):
            return
        retry = msgspec.structs.replace(
            state,
            retry_count=state.retry_count + 1,
            fetch_rounds=0,
            fetched=None,
            fetched_bytes=0,
            reserved_keys=(),
        )
        txn = Txn(
            request, dict(sorted(parts.items())), [], join, state.requeue, self.context.catalogue_version
        )
        txn.reexecute, txn.retry_count = partial(self._restart, retry), state.retry_count
        if any(part.commands for part in parts.values()):
            txn.reserved_keys, state.reserved_keys = state.reserved_keys, ()
            self.coordinator.begin(txn)
            return
        versions = {
            number: (
                [read[0] for read in part.watches],
                two_phase.encode_versions_reply([read[1:] for read in part.watches]),
            )
            for number, part in parts.items()
        }
        self.read_only.validate(txn, versions, partial(self.coordinator.begin, txn))
