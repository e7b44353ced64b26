"""The drivers of moves: whoever sees to a source brings its keys to the targets, see
`comity.keyspaces.migrations`.

A key that has changed since it was brought is brought again; so little is left when the source is sealed.
Between two logs, a large collection is copied in chunks, and afterwards only its edits are sent.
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
"""Keys in one go: as many as are brought in about `QUICK_NS`, for clients wait behind them."""
QUICK_NS = 10 * MILLISECOND_NS
CALM_NS = 4 * MILLISECOND_NS
"""Where it takes longer, others have work to do: as much time is left to them."""
MOST_BYTES = 1 << 20
"""Of what is on its way to the targets."""
FAR = 128
"""At least so many where another engine takes part: it is the way that takes the time."""
FEW = 64
"""So many changed keys are soon brought once the source is sealed."""
ROUNDS = 20
"""So often what has changed is brought before it is sealed anyway."""
LOOK_NS = 20 * MILLISECOND_NS


class InflightCopy(msgspec.Struct, eq=False):
    """Commands on their way to a group. keys: which it brings. then: told when all are answered."""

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
    """Sees to one source of a move."""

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
        """Of targets in another engine."""
        self.compares = bool(spaces) or is_external(source.served.protocol)
        self.comparison: CopyVerifier | None = None
        """Once all keys were brought, where it compares."""
        self.source = source
        self.name = name
        self.move = move
        self.done = False
        """Whether the stage can end."""
        self.trouble = self.impossible = ""
        self.floors: dict[int, bytes] = {}
        self.under_way = self.bytes = self.rounds = 0
        self.at_once = self.least = FAR if self.compares else LEAST
        self.travelling: dict[bytes, bool] = {}
        """Keys on their way that a newer value could overtake, and whether there is one: it has to wait."""
        self.rests_ns = 0
        """Until then no keys are sent."""
        self.export: ClientExport | None = None
        self.clients: Iterator[list[bytes]] = self._client_commands()
        """What the targets are still to be told of clients that number their requests."""
        self.told_last = False
        """Whether that was what has come until it was sealed."""
        self.answered: set[int] = set()
        """Targets that can take keys."""
        self.refused: dict[int, int] = {}
        """Those that could not yet, with when they are asked again."""
        self.blind_only: set[int] = set()
        """Targets whose protocol rejects DEL because it accepts only blind writes."""
        self.over = False
        self.said = (0, False, "")
        """What the governor was last told of at once: the stage, whether it can end, and what is wrong."""
        for number in move.targets:
            (self._make_space if spaces else self._greet)(number)

    def end(self) -> None:
        """Another node sees to it, or nobody has to."""
        self.over = True
        self.source.end()

    def stir(self, after_ns: int = 0) -> None:
        """There is something to go on with."""
        self.due_ns = min(self.due_ns, self.context.now_ns + after_ns)

    def progress(self) -> MigrationProgress:
        """For the governor."""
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

    # -- step by step

    def step(self) -> None:
        """Go on as far as there is room."""
        self.due_ns = self.context.now_ns + LOOK_NS
        for number in [number for number, due_ns in self.refused.items() if due_ns <= self.context.now_ns]:
            del self.refused[number]
            self._greet(number)
        served, stage = self.source.served, self.move.stage
        self.impossible = self.impossible or self.source.impossible
        if self.trouble or self.impossible or self.source.trouble or served.installing:
            return
        if self.done and stage == FROZEN:
            return  # The targets may have the keys already.
        if stage == CLEARING:
            self._clear()
            return
        if stage == FROZEN and not self.source.sealed:
            self.source.seal(self.move.since, self.move.absent)
        if not self.move.targets:  # The keyspace is no more, and its keys with it.
            self.done = stage == COPYING or self.source.sealed
        elif len(self.answered) == len(self.move.targets):
            self._copy()

    def _room(self) -> bool:
        if self.context.now_ns < self.rests_ns and self.move.stage != FROZEN:
            self.due_ns = min(self.due_ns, self.rests_ns)
            return False
        if self.compares:  # No key is brought again while it is looked at.
            return not self.under_way
        return self.under_way < 2 * self.at_once and self.bytes < MOST_BYTES

    def _copy(self) -> None:
        """Bring what is left; the stage can end where that is little, or nothing once it is sealed."""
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
        # What is committed yet will be among the changed.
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
        """Send some keys; whether there were any, or may be soon."""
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
            else:  # The second way through all keys.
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

    # -- what there is to do beside copying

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
        """A target that has answered can take keys."""

        def answered(replies: list[bytes]) -> None:
            if replies[0][:1] == b"-":
                self.refused[number] = self.context.now_ns + LOOK_NS
            else:
                self.answered.add(number)

        self._send(number, [[b"DEL", f"{self.name}:".encode()]], then=answered)

    def _tell_of_clients(self) -> bool:
        """Have targets with a log know some clients that number their requests; whether there were any."""
        command = next(self.clients, None)
        if command is None:
            return False

        for number in self._client_targets():
            self._tell(number, command)
        return True

    def _client_targets(self) -> list[int]:
        """The groups that receive the CLIENT ONCE table.

        Groups without a log cannot hold it. The control group keeps it for them, so that a retry is still
        recognized after the keyspace has been altered back to a mode with a log.
        """
        logged = [number for number in self.move.targets if self.directory.serving(number).has_log]
        source, control = self.source.served, self.directory.default
        if logged or not source.has_log or source is control or self.context.format < WITH_ENTRY_FORMATS:
            return logged
        return [control.number]

    def _client_commands(self) -> Iterator[list[bytes]]:
        """The part of the CLIENT ONCE table that has not been sent yet. It is read lazily."""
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
        """Have a target know some clients, if need be once more: it may have no leader yet."""

        def told(replies: list[bytes]) -> None:
            if replies != [resp.OK] and not self.trouble:
                self._tell(number, command)

        self._send(number, [command], then=told)

    def _clear(self) -> None:
        """Delete what others have now."""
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

    # -- what is on its way

    def _send(
        self,
        number: int,
        commands: list[list[bytes]],
        keys: list[bytes] | None = None,
        then: Callable[[list[bytes]], None] | None = None,
    ) -> None:
        """Have a group carry out commands, which bring it these keys."""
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
        """Answers to some of it, or to the last."""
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
            self.blind_only.add(served.number)  # The next greeting is a blind write.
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
        """Return whether a register protocol without atomic updates has rejected the DEL that greets it.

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
    """What this node sees to."""

    context: NodeContext
    directory: KeyRouter
    changed: Callable[[], None]
    """Told when the governor should hear of it."""
    givers: DirtyKeyFeeds
    drivers: dict[int, MigrationWorker] = field(default_factory=dict)
    """By the number of the source."""

    def adopt(self, catalogue: Catalogue) -> None:
        """See to what the catalogue says."""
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
        """What leaves a group: where it stays, for it has other keys too, those with the keyspace's name."""
        prefix = f"{name}:".encode() if served.number in move.retained_sources and name != DEFAULT else b""
        if served.has_log:
            return LogSource(served, prefix, on_ready)
        if isinstance(served, ExternalGroup):
            return EngineSource(served, move.since, on_ready)
        assert isinstance(served, KeyedReplica)
        target, patient = max(move.targets, default=0), not move.desired.force
        return RegisterSource(served, prefix, target, self.givers, on_ready, patient=patient)

    def on_told(self, peer: int, number: int, told: messages.DirtyKeysResponse) -> None:
        """A holder of registers that leave tells which there are."""
        driver = self.drivers.get(number)
        if driver is not None and isinstance(driver.source, RegisterSource):
            driver.source.told(peer, told)

    @property
    def due_ns(self) -> int:
        """When some have to go on."""
        return min([driver.due_ns for driver in self.drivers.values()], default=NEVER)

    def wake(self) -> None:
        """Go on with all that are due."""
        for driver in self.drivers.values():
            if driver.due_ns <= self.context.now_ns:
                driver.step()
                said = driver.move.since, driver.done, driver.trouble + driver.impossible
                if driver.said != said:
                    driver.said = said
                    self.changed()

    def progress(self, catalogue: Catalogue) -> dict[int, MigrationProgress]:
        """How far each is, and which sources this node could see to."""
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
    """What a log was given by this node is done in order, if it is done: others may do it too late."""
    return isinstance(target, LogReplicaBase)


def _same(before: Migration, now: Migration) -> bool:
    """Whether this is the same move, with the same targets, at some stage."""
    over = now.stage == CLEARING and before.sources == now.sources
    return over or (before.targets == now.targets and now.stage in (COPYING, FROZEN))
