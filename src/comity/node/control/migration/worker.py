"""Migration workers: each copies the keys of one source group to the target groups.

A key that changes after it was copied is copied again, so little is left to do when the source is frozen.
Between two logs, a large collection is copied in chunks, and afterwards only its edits are sent.
`comity.keyspaces.migrations` describes the stages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.keyspaces.catalogue import DEFAULT, Catalogue, Migration
from comity.keyspaces.migrations import CLEARING, COPYING, FROZEN
from comity.keyspaces.options import is_external, is_lattice
from comity.node.clients.connection import Connection
from comity.node.clients.wording import reworded
from comity.node.control.migration.client_export import ClientExport
from comity.node.control.migration.external_source import EngineSource
from comity.node.control.migration.keyed_source import DirtyKeyFeeds, RegisterSource
from comity.node.control.migration.log_source import Leaving, LogSource, Source
from comity.node.control.migration.verify import CopyVerifier
from comity.node.groups.base import GroupHandle
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LogReplicaBase, Replica
from comity.node.groups.router import KeyRouter
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import MigrationProgress
from comity.protocols.engine.contract import EngineError, Rejected, Space
from comity.replica import NEVER, KeyedProtocol
from comity.store.commands.migration import GIVE, GONE, as_element_commands
from comity.store.errors import CommandError

LEAST, MOST = 16, 512
"""The limits of the batch size, in keys. It adapts to `TARGET_LATENCY_NS`, because clients queue
behind it.
"""
QUICK_NS = 10 * MILLISECOND_NS
CALM_NS = 4 * MILLISECOND_NS
"""A batch slower than this indicates a busy target, so the worker pauses for as long as the batch took."""
MOST_BYTES = 1 << 20
"""The limit on the bytes in flight to the targets."""
FAR = 128
"""The minimum batch size when an external backend is involved, where round trips dominate the cost."""
FEW = 64
"""The source may be frozen once no more than this many changed keys are left to copy."""
ROUNDS = 20
"""After this many catch-up rounds the source is frozen, however many changed keys are left."""
LOOK_NS = 20 * MILLISECOND_NS


class InflightCopy(msgspec.Struct, eq=False):
    """A batch of commands in flight to a group. It copies `keys`, and `on_done` receives all its replies."""

    target: GroupHandle
    connection: Connection
    left: int
    size: int
    began_ns: int
    keys: list[bytes] = []
    then: Callable[[list[bytes]], None] | None = None
    replies: list[bytes] = []


SourceFactory = Callable[[Callable[[int], None]], Source]
"""A function that creates a `Source`, given the callback for `Source.on_ready`."""


class MigrationWorker:
    """Copies the keys of one source group to the targets of a migration, and cleans up the source
    afterwards.
    """

    def __init__(
        self,
        directory: KeyRouter,
        name: str,
        move: Migration,
        open_source: SourceFactory,
        spaces: dict[int, str],
    ) -> None:
        self.context = directory.default.context
        self.due_ns = 0
        source = open_source(self.stir)  # The source may call back at once, which needs the fields above.
        self.directory = directory
        self.spaces = spaces
        """The namespace of each target that is stored in an external backend."""
        self.compares = bool(spaces) or is_external(source.served.protocol)
        self.comparison: CopyVerifier | None = None
        """Verifies the copy after the first full pass. Used only if an external backend is involved."""
        self.source = source
        self.name = name
        self.move = move
        self.done = False
        """Whether this worker has finished the current stage."""
        self.trouble = self.impossible = ""
        self.floors: dict[int, bytes] = {}
        self.under_way = self.bytes = self.rounds = 0
        self.at_once = self.least = FAR if self.compares else LEAST
        self.travelling: dict[bytes, bool] = {}
        """The keys in flight to targets that may reorder writes, each with whether a newer value is
        waiting.
        """
        self.rests_ns = 0
        """No keys are sent before this time, unless the source is frozen."""
        self.export: ClientExport | None = None
        self.clients: Iterator[list[bytes]] = self._client_commands()
        """The commands that are still to be sent to copy the CLIENT ONCE deduplication table."""
        self.told_last = False
        """Whether the final export of the deduplication table, after the freeze, has been started."""
        self.answered: set[int] = set()
        """The targets that have answered a probe and can accept keys."""
        self.refused: dict[int, int] = {}
        """The time of the next probe for each target that is not ready yet."""
        self.blind_only: set[int] = set()
        """Targets whose protocol rejects DEL because it accepts only blind writes."""
        self.over = False
        self.said = (0, False, "")
        """The state last reported to the controller: the stage's version, whether it is done, and
        any error.
        """
        for number in move.targets:
            (self._make_space if spaces else self._greet)(number)

    def end(self) -> None:
        """Stop this worker, because the migration has ended or was assigned to another node."""
        self.over = True
        self.source.end()

    def stir(self, after_ns: int = 0) -> None:
        """Schedule the next step no later than `after_ns` from now."""
        self.due_ns = min(self.due_ns, self.context.now_ns + after_ns)

    def progress(self) -> MigrationProgress:
        """Return this worker's progress, for the report to the controller."""
        trouble = self.trouble or self.source.trouble
        brought, compared = self.source.brought, self.comparison.compared if self.comparison else 0
        return MigrationProgress(
            self.move.since, True, self.done, brought, self.floors, trouble, self.impossible, compared
        )

    def at_stage(self, move: Migration, open_source: SourceFactory | None) -> None:
        """Follow the migration to another stage. `open_source` is given when the cleanup stage begins."""
        if move.since != self.move.since:
            self.done = self.told_last = False
            self.due_ns = 0
            if open_source is not None:
                previous, self.source = self.source, open_source(self.stir)
                previous.end()
            else:
                self.source.open()
        self.move = move

    # -- copying

    def step(self) -> None:
        """Do the next piece of work for the current stage, within the flow control limits."""
        self.due_ns = self.context.now_ns + LOOK_NS
        for number in [number for number, due_ns in self.refused.items() if due_ns <= self.context.now_ns]:
            del self.refused[number]
            self._greet(number)
        served, stage = self.source.served, self.move.stage
        self.impossible = self.impossible or self.source.impossible
        if self.trouble or self.impossible or self.source.trouble or served.installing:
            return
        if self.done and stage == FROZEN:
            return  # The cutover may have happened, so the targets must not be overwritten.
        if stage == CLEARING:
            self._clear()
            return
        if stage == FROZEN and not self.source.sealed:
            self.source.seal(self.move.since, self.move.absent)
        if not self.move.targets:  # The keyspace is being dropped, so there is nothing to copy.
            self.done = stage == COPYING or self.source.sealed
        elif len(self.answered) == len(self.move.targets):
            self._copy()

    def _room(self) -> bool:
        if self.context.now_ns < self.rests_ns and self.move.stage != FROZEN:
            self.due_ns = min(self.due_ns, self.rests_ns)
            return False
        if self.compares:  # One batch at a time, so that no key is copied while it is being verified.
            return not self.under_way
        return self.under_way < 2 * self.at_once and self.bytes < MOST_BYTES

    def _copy(self) -> None:
        """Copy the next batch. The stage is done when few changed keys remain, or none after the freeze."""
        if not self._room():
            return
        if self._tell_of_clients() or self._bring_some():
            self.due_ns = 0
            return
        if self.under_way or self.source.trouble or not self.source.rests:
            return
        if self.compares and self.comparison is None:
            self.comparison, self.due_ns = CopyVerifier(), 0
            self.source.rewind()
            return
        # A prepared transaction may still commit and change keys, so wait for its outcome too.
        sealed = self.source.sealed and self.source.decided
        changed = self.source.look()
        if self.move.stage == COPYING:
            self.rounds += 1
            self.clients = self._client_commands()
            self.done = changed <= FEW or self.rounds > ROUNDS
        elif sealed and not self.told_last:
            self.clients, self.told_last, self.due_ns = self._client_commands(), True, 0
        else:
            self.done = sealed and not changed
        if changed:
            self.due_ns = 0

    def _targets_take_patches(self) -> bool:
        """Return whether all targets can apply COMITY.PATCH. A register is always written whole."""
        return (
            self.context.format >= WITH_ENTRY_FORMATS
            and not self.compares
            and all(self.directory.serving(number).has_log for number in self.move.targets)
        )

    def _bring_some(self) -> bool:
        """Send or verify the next batch of keys, and return whether the source supplied any."""
        after = self.move.after
        assert after is not None
        if self._targets_take_patches():
            self.source.send_changes(self.travelling)
        found = self.source.next(self.at_once)
        parts: dict[int, Leaving] = {}
        for key, commands in dict(found).items():
            if key in self.travelling:
                self.travelling[key] = True
            else:
                parts.setdefault(after.group_of(key), []).append((key, commands))
        for target, keys in parts.items():
            if self.comparison is None or self.rounds:
                self._bring(target, keys)
            else:  # The verification pass: copy only the keys that differ.
                self._compare(target, keys, partial(self._bring, target))
        return bool(found)

    def _bring(self, target: int, keys: Leaving) -> None:
        served, names = self.directory.serving(target), [key for key, _ in keys]
        if not _keeps_order(served):
            self.travelling.update(dict.fromkeys(names, False))

        def arrived(_: object) -> None:
            if self.travelling:
                self.source.postpone([key for key in names if self.travelling.pop(key, False)])
            if self.comparison is not None:
                self._compare(target, keys, self._missed)

        commands = [args for _, some in keys for args in some]
        self._send(target, commands, names, arrived)

    def _compare(self, target: int, keys: Leaving, otherwise: Callable[[Leaving], None]) -> None:
        def read(replies: list[bytes]) -> None:
            assert self.comparison is not None
            if differing := self.comparison.differing(keys, replies, self.context.wall_ms):
                otherwise(differing)

        self._send(target, [[GIVE, key] for key, _ in keys], then=read)

    def _missed(self, found: Leaving) -> None:
        assert self.comparison is not None
        keys = [key for key, _ in found]
        self.source.again(keys)
        self.trouble = self.trouble or self.comparison.objection(keys)

    # -- target setup, the deduplication table and cleanup

    def _make_space(self, number: int) -> None:
        def failed(error: EngineError) -> None:
            if isinstance(error, Rejected):
                self.impossible = f"external backend: {error}"
            else:
                self.trouble = f"external backend: {error}"

        def made(_: object) -> None:
            self.refused[number] = self.due_ns = 0

        space = Space(self.spaces[number], 0)
        self.context.errand(
            self.move.desired.options["url"], lambda engine: engine.fence(space), made, failed
        )

    def _greet(self, number: int) -> None:
        """Probe a target with a harmless write. A target that answers can accept keys."""

        def answered(replies: list[bytes]) -> None:
            if replies[0][:1] == b"-":
                self.refused[number] = self.context.now_ns + LOOK_NS
            else:
                self.answered.add(number)

        self._send(number, [[b"DEL", f"{self.name}:".encode()]], then=answered)

    def _tell_of_clients(self) -> bool:
        """Send the next part of the deduplication table to the targets, and return whether there was one."""
        command = next(self.clients, None)
        if command is None:
            return False

        for number in self._client_targets():
            self._tell(number, command)
        return True

    def _client_targets(self) -> list[int]:
        """Return the groups that receive the CLIENT ONCE deduplication table.

        Groups without a log cannot hold it. The metadata group keeps it for them, so that a retry is still
        recognized after the keyspace has been altered back to a mode with a log.
        """
        logged = [number for number in self.move.targets if self.directory.serving(number).has_log]
        source, control = self.source.served, self.directory.default
        if logged or not source.has_log or source is control or self.context.format < WITH_ENTRY_FORMATS:
            return logged
        return [control.number]

    def _client_commands(self) -> Iterator[list[bytes]]:
        """Lazily yield commands for the part of the CLIENT ONCE deduplication table that has not been sent
        yet.
        """
        targets, control = self._client_targets(), self.directory.default
        if not targets:
            return
        upgraded, logged = self.context.format >= WITH_ENTRY_FORMATS, self.source.served.has_log
        if self.export is None:
            crosses = self.source.prefix or not logged or targets == [control.number]
            prefix = f"{self.name}:" if upgraded and crosses and self.name != DEFAULT else ""
            self.export = ClientExport(prefix.encode())
        if logged:
            yield from self.source.clients(self.export)
        elif upgraded:
            yield from self.export.commands(control.machine.context.clients)

    def _tell(self, number: int, command: list[bytes]) -> None:
        """Send part of the deduplication table to a target, retrying on errors: it may have no leader yet."""

        def told(replies: list[bytes]) -> None:
            if replies != [resp.OK] and not self.trouble:
                self._tell(number, command)

        self._send(number, [command], then=told)

    def _clear(self) -> None:
        """Delete the migrated keys from a source that is kept; otherwise wait for its transactions
        to finish.
        """
        source = self.source.served.number
        if source not in self.move.retained_sources:
            self.done = self.source.forgotten
        elif self.name == DEFAULT:
            if not self.under_way and not self.done:
                self._send(source, [[b"FLUSHALL"]], then=self._flushed)
        elif self._room():
            keys = [key for key, commands in self.source.next(self.at_once) if commands[0][0] != b"DEL"]
            if keys:
                self._send(source, [[GONE, *keys]], keys)
                self.due_ns = 0
            self.done = self.source.rests and not self.under_way

    def _flushed(self, replies: list[bytes]) -> None:
        self.done = replies == [resp.OK]

    # -- requests in flight

    def _send(
        self,
        number: int,
        commands: list[list[bytes]],
        keys: list[bytes] | None = None,
        then: Callable[[list[bytes]], None] | None = None,
    ) -> None:
        """Submit commands to a group. `keys` are the keys that they copy, which are requeued on failure."""
        served = self.directory.serving(number)
        if number in self.blind_only:
            commands = [_blind_delete(args[1]) if args[0] == b"DEL" else args for args in commands]
        if is_lattice(served.protocol):
            try:
                commands = [each for args in commands for each in as_element_commands(args)]
            except CommandError as error:
                self.impossible = error.text[4:].decode("utf-8", "replace")
                return
        size = sum([len(word) for args in commands for word in args])
        connection = new_session(self.context)
        if commands[0][0] == GIVE:
            connection.level, connection.tokens[number] = (
                served.guarantees.levels[0],
                self.floors.get(number, b""),
            )
        self.under_way += len(commands)
        self.bytes += size
        sent = InflightCopy(served, connection, len(commands), size, self.context.now_ns, keys or [], then)
        if refusal := submit(served, commands, partial(self._told, sent), connection):
            self.impossible = refusal[5:].strip().decode("utf-8", "replace")

    def _told(self, sent: InflightCopy, replies: list[bytes]) -> None:
        """Collect replies to a batch. Once all have arrived, adapt the batch size and handle any errors."""
        if self.over:
            return
        self.due_ns = 0
        sent.replies += replies
        sent.left -= len(replies)
        self.under_way -= len(replies)
        if sent.left:
            return
        self.bytes -= sent.size
        took_ns = self.context.now_ns - sent.began_ns
        if took_ns > CALM_NS:
            self.rests_ns = self.context.now_ns + took_ns
        if took_ns > QUICK_NS:
            self.at_once = max(self.least, self.at_once // 2)
        else:
            self.at_once = min(MOST, self.at_once + LEAST)
        served, connection = sent.target, sent.connection
        failed = [reply for reply in sent.replies if reply[:1] == b"-"]
        if failed and self._may_need_blind_writes(served, failed[0]):
            self.blind_only.add(served.number)  # The next probe is a blind write.
        elif failed:
            self.source.again(sent.keys)
            passes = (b"-TRYAGAIN", b"-CLUSTERDOWN", *([b"-INDETERMINATE"] if _keeps_order(served) else []))
            if served.number in self.spaces and failed[0].startswith(b"-ERR"):
                self.impossible = reworded(failed[0])[5:].strip().decode("utf-8", "replace")
            elif served.number in self.spaces and failed[0].startswith(b"-CLUSTERDOWN the engine"):
                self.trouble = reworded(failed[0])[13:].strip().decode("utf-8", "replace")
            elif strange := [reply for reply in failed if not reply.startswith(passes)]:
                self.trouble = reworded(strange[0])[1:].strip().decode("utf-8", "replace")
        served.advance_session(connection)
        if token := connection.tokens.get(served.number):
            before = self.floors.get(served.number, b"")
            self.floors[served.number] = served.join_tokens(before, token)
        if sent.then is not None:
            sent.then(sent.replies)

    def _may_need_blind_writes(self, target: GroupHandle, error: bytes) -> bool:
        """Return whether a register protocol without atomic updates has rejected the DEL that probes it.

        DEL is not a blind write, because its reply says whether the key existed.
        """
        protocol = target.protocol
        return (
            error.startswith(b"-ERR")
            and isinstance(protocol, KeyedProtocol)
            and protocol.semantics == "register"
            and not protocol.atomic
            and target.number not in (*self.answered, *self.blind_only, *self.spaces)
        )


@dataclass(eq=False)
class MigrationWorkers:
    """The migration workers that run on this node."""

    context: NodeContext
    directory: KeyRouter
    changed: Callable[[], None]
    """Called when a worker's state has changed and should be reported to the controller at once."""
    givers: DirtyKeyFeeds
    drivers: dict[int, MigrationWorker] = field(default_factory=dict)
    """The workers, by the ID of their source group."""

    def adopt(self, catalogue: Catalogue) -> None:
        """Start, update and stop workers to match the catalogue's assignments for this node."""
        wanted = {
            source: (name, move)
            for name, move in catalogue.migrations.items()
            for source, driver in move.workers.items()
            if driver == (self.context.node, self.context.incarnation)
        }
        for source in [source for source in self.drivers if source not in wanted]:
            self.drivers.pop(source).end()
        self.givers.adopt(catalogue)
        for source, (name, move) in wanted.items():
            served, driver = self.directory.replicas.get(source), self.drivers.get(source)
            if driver is not None and (driver.source.served is not served or not _same(driver.move, move)):
                driver.end()
                del self.drivers[source]
                driver = None
            if driver is None and served is not None:
                groups = catalogue.keyspaces.values()
                spaces = {
                    each.number: each.space for each in groups if each.space and each.number in move.targets
                }
                self.drivers[source] = MigrationWorker(
                    self.directory, name, move, partial(self._source, name, move, served), spaces
                )
            elif driver is not None and served is not None:
                begins = move.stage == CLEARING and driver.move.stage != CLEARING
                driver.at_stage(move, partial(self._source, name, move, served) if begins else None)

    def _source(self, name: str, move: Migration, served: Replica, on_ready: Callable[[int], None]) -> Source:
        """Create the `Source` for a replica. If the group outlives the migration, only the keyspace's keys
        leave.
        """
        prefix = f"{name}:".encode() if served.number in move.retained_sources and name != DEFAULT else b""
        if served.has_log:
            return LogSource(served, prefix, on_ready)
        if isinstance(served, ExternalGroup):
            return EngineSource(served, move.since, on_ready)
        assert isinstance(served, KeyedReplica)
        target, patient = max(move.targets, default=0), not move.desired.force
        return RegisterSource(served, prefix, target, self.givers, on_ready, patient=patient)

    def on_told(self, peer: int, number: int, told: messages.DirtyKeysResponse) -> None:
        """Pass a replica's list of dirty keys to the worker for its group."""
        driver = self.drivers.get(number)
        if driver is not None and isinstance(driver.source, RegisterSource):
            driver.source.told(peer, told)

    @property
    def due_ns(self) -> int:
        """The earliest deadline of any worker."""
        return min([driver.due_ns for driver in self.drivers.values()], default=NEVER)

    def wake(self) -> None:
        """Step every worker that is due, and request a report if its state has changed."""
        for driver in self.drivers.values():
            if driver.due_ns <= self.context.now_ns:
                driver.step()
                said = driver.move.since, driver.done, driver.trouble + driver.impossible
                if driver.said != said:
                    driver.said = said
                    self.changed()

    def progress(self, catalogue: Catalogue) -> dict[int, MigrationProgress]:
        """Return the progress of each worker, and an entry for each other source that this node could
        migrate.
        """
        found = {
            source: driver.progress()
            for source, driver in self.drivers.items()
            if driver.source.served.is_replicating
        }
        for move in catalogue.migrations.values():
            for source in move.sources:
                served = self.directory.replicas.get(source)
                if source not in found and served is not None and served.can_migrate:
                    found[source] = MigrationProgress(move.since, drives=False)
        return found


def _blind_delete(key: bytes) -> list[bytes]:
    """Return a blind write that deletes a key: a SET with an expiry time in the past."""
    return [b"SET", key, b"", b"PXAT", b"1"]


def _keeps_order(target: GroupHandle) -> bool:
    """Return whether a target applies this node's writes in order. Only a local log replica
    guarantees that.
    """
    return isinstance(target, LogReplicaBase)


def _same(before: Migration, now: Migration) -> bool:
    """Return whether two records describe the same migration attempt, possibly at different stages."""
    over = now.stage == CLEARING and before.sources == now.sources
    return over or (before.targets == now.targets and now.stage in (COPYING, FROZEN))
