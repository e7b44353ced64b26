"""Reads of one log on this node: at once where what is applied is new enough, else once it is.

Linearizable reads that wait share one round of the core, which answers with an index; they are carried out
once that index is applied here.
"""

from __future__ import annotations

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import READ
from comity.node.clients.connection import APPLIED, CommandGroup
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.node.groups.base import PAST
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.linger import BatchLinger
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import OVERLOADED
from comity.node.storage.health import DiskHealth
from comity.replica import EVENTUAL, LINEARIZABLE, NEVER, Outcome, ReadAt

ASK_AGAIN_NS = 1000 * MILLISECOND_NS
REFUSED_WAIT_NS = 10 * MILLISECOND_NS


class ReadIndexRound(msgspec.Struct):
    """A question to the core for an index at which reads are linearizable."""

    request: int
    asked_ns: int
    asked_ms: int
    """As Unix milliseconds: keys that had expired by then must not be seen."""
    runs: list[CommandGroup]


class ReadPipeline:
    """The reads of one log that are not answered yet."""

    def __init__(self, log: LogReplicaBase, clients: ClientManager, disk: DiskHealth) -> None:
        self.log = log
        self.context = log.context
        self.clients = clients
        self.disk = disk
        self.waiting: list[CommandGroup] = []
        """Runs for which no round was begun."""
        self.round: ReadIndexRound | None = None
        """The one under way."""
        self.at: list[tuple[int, int, list[CommandGroup]]] = []
        """(the index that has to be applied, the time as of which expired keys must be gone, whose reads)."""
        self.gathering = BatchLinger()
        self.blocked_ns = 0
        """Until then no round begins: the core has just refused one."""

    @property
    def any(self) -> bool:
        """Whether any read is not answered."""
        return bool(self.waiting or self.round or self.at)

    def take(self, run: CommandGroup) -> None:
        """Carry out reads of one connection."""
        connection, log = run.connection, self.log
        if connection.outstanding and connection.reading is not None:
            # Whatever their level, they stand behind linearizable ones.
            joined = connection.reading
            joined.commands += run.commands
            joined.count += run.count
            connection.outstanding += run.count
        elif run.level == LINEARIZABLE:
            connection.begin(READ, log.number, run.count)
            connection.reading = run if run.route.kind == READ else None
            self.waiting.append(run)
            if len(self.waiting) >= self.context.bounds.commands_waiting:
                log.moment = PAST  # The next command must see that it is full.
        elif log.floor and (floor := self._floor()):
            connection.begin(READ, log.number, run.count)
            self.at.append((floor, 0, [run]))
        elif (
            run.level != APPLIED
            and (run.level != EVENTUAL or connection.watches)
            and (seen := int.from_bytes(connection.tokens.get(log.number, b""), "big")) > log.machine.applied
        ):
            connection.begin(READ, log.number, run.count)
            self.at.append((seen, 0, [run]))
        else:
            connection.served = log.number
            replies = log.machine.read(run.commands, connection.protocol, max_bytes=READ_BYTES_PER_TURN)
            self.clients.read_bytes += log.machine.visited_bytes
            self.clients.answer_reads(connection, run.commands, replies)

    def _floor(self) -> int:
        """What has to be applied before anybody reads here, 0 once it is."""
        floor = int.from_bytes(max(self.log.floor), "big")
        if floor > self.log.machine.applied:
            return floor
        self.log.floor = ()
        return 0

    @property
    def held(self) -> bool:
        """Whether reads gather still: for the round after the one under way, or with others about to come."""
        return self.round is not None or self.gathering.holds(len(self.waiting))

    def ask(self, now_ns: int) -> None:
        """Begin a round for all that wait, if one may begin."""
        self.gathering.consider(now_ns, len(self.waiting))
        if not self.waiting or self.held or now_ns < self.blocked_ns:
            return
        runs, self.waiting = self.waiting, []
        for run in runs:
            run.connection.reading = None  # An answer to a later request may come first: further reads wait.
        context = self.context
        request = context.request()
        self.round = ReadIndexRound(request, now_ns, context.wall_ms, runs)
        self.log.asked[request] = self._answered
        context.metrics.read_rounds += 1
        self.log.core.read(now_ns, request)

    def _answered(self, outcome: Outcome) -> None:
        """The core's answer to the round."""
        found, self.round = self.round, None
        assert found is not None
        if not isinstance(outcome, ReadAt):
            # Nothing was promised and nothing was done: ask again until the deadline.
            self.waiting = found.runs + self.waiting
            self.blocked_ns = self.context.now_ns + REFUSED_WAIT_NS
            return
        if self.context.spans.open:
            for trace in [run.trace for run in found.runs if run.connection.trace and run.trace]:
                self.context.spans.note("read index", trace.mark, found.asked_ns, keyspace=self.log.name)
        if self._has_room() and self._may_be_carried_out(outcome.index, found.asked_ms):
            self._carry_out(found.runs)
        else:
            self.at.append((outcome.index, found.asked_ms, found.runs))

    def _may_be_carried_out(self, index: int, asked_ms: int) -> bool:
        """Whether that index is applied and, where this node leads, no key is seen any more that had expired
        when the reads came: the log tells the time, and its next entry is on its way."""
        log = self.log
        machine = log.machine
        if index > machine.applied or log.installing or log.sealed:
            return False
        if machine.stamp_ms >= asked_ms or not log.leads or self.disk.stuck:
            return True
        due = machine.next_expiry_ms()
        return due is None or due > asked_ms

    def _has_room(self) -> bool:
        """Whether no group has answered with much in this turn; where one has, the next turn is soon."""
        if self.clients.read_bytes < READ_BYTES_PER_TURN:
            return True
        self.context.stirred[self.log.key] = None
        return False

    def _carry_out(self, runs: list[CommandGroup]) -> None:
        machine = self.log.machine
        if self.log.locking:
            blocked = [run for run in runs if any(self.log.blocks(args) for args in run.commands)]
            self.clients.put_back(blocked)
            runs = [run for run in runs if not run.done]
            if not runs:
                return
        self.gathering.answered(self.context.now_ns, runs[0].arrived_ns, len(runs), len(self.waiting))
        for protocol in (2, 3):
            chosen = [run for run in runs if run.connection.protocol == protocol and run.route.kind == READ]
            if not chosen:
                continue
            commands = [command for run in chosen for command in run.commands]
            replies = machine.read(commands, protocol, max_bytes=READ_BYTES_PER_TURN)
            self.clients.read_bytes += machine.visited_bytes + sum(map(len, replies))
            if len(replies) < len(commands):
                self._deliver_partly(chosen, replies)
            else:
                self.clients.deliver(chosen, replies)
        for run in runs:
            if run.route.kind != READ:  # WATCH
                versions = machine.versions(run.commands[0][1:])
                self.clients.deliver([run], [resp.bulk(msgspec.msgpack.encode(versions))])

    def _deliver_partly(self, runs: list[CommandGroup], replies: list[bytes]) -> None:
        """Deliver what was read; what was not is asked again, once its client has taken its answers."""
        position = 0
        for run in runs:
            read = replies[position : position + run.count]
            position += run.count
            if run.finish is not None and len(read) < run.count:
                if run is runs[0]:
                    self.clients.deliver_error([run], OVERLOADED)  # It is too much even by itself.
                    continue
                self.waiting.append(run)  # Somebody here waits for all of its answers.
                self.context.stirred[self.log.key] = None
                continue
            self.clients.hand_back(run.connection, run.commands[len(read) :])
            run.count = len(read)
            if read:
                self.clients.deliver([run], read)

    def release(self) -> None:
        """Carry out what only waited for what is applied now."""
        at, self.at = self.at, []
        for index, asked_ms, runs in at:
            if self._has_room() and self._may_be_carried_out(index, asked_ms):
                self._carry_out(runs)
            else:
                self.at.append((index, asked_ms, runs))

    def recall(self) -> None:
        """Put back what is not answered: others may have the keys now."""
        runs = [run for _, _, runs in self.at for run in runs]
        if self.round is not None:
            runs += self._give_up_round()
        runs += self.waiting
        self.waiting, self.at = [], []
        self.clients.put_back(runs)

    def history_replaced(self) -> None:
        """Reads that wait for an index of the old history ask for a new index."""
        at, self.at = self.at, []
        self.waiting = [run for _, _, runs in at for run in runs] + self.waiting

    # -- time

    def deadline_ns(self) -> int:
        """When a round has to be begun, or begun anew."""
        if self.round is not None:
            return self.round.asked_ns + ASK_AGAIN_NS
        return max(self.blocked_ns, self.context.now_ns) if self.waiting and not self.held else NEVER

    def oldest_ns(self) -> int:
        """When the first of them arrived."""
        oldest = [runs[0].arrived_ns for _, _, runs in self.at]
        if self.round is not None:
            oldest.append(self.round.runs[0].arrived_ns)
        if self.waiting:
            oldest.append(self.waiting[0].arrived_ns)
        return min(oldest, default=NEVER)

    def ask_again(self, now_ns: int) -> None:
        """Reads the core has not answered for long are asked for anew: its request may be lost."""
        if self.round is not None and self.round.asked_ns <= now_ns - ASK_AGAIN_NS:
            self.waiting = self._give_up_round() + self.waiting

    def _give_up_round(self) -> list[CommandGroup]:
        found, self.round = self.round, None
        assert found is not None
        del self.log.asked[found.request]
        return found.runs

    def expire(self, limit_ns: int, refusal: bytes) -> None:
        """Refuse what arrived by then: a read that was not answered did nothing."""

        def fresh(runs: list[CommandGroup]) -> list[CommandGroup]:
            self.clients.deliver_error([run for run in runs if run.arrived_ns <= limit_ns], refusal)
            return [run for run in runs if not run.done]

        self.waiting = fresh(self.waiting)
        self.at = [(index, asked_ms, kept) for index, asked_ms, runs in self.at if (kept := fresh(runs))]
        if self.round is not None:
            self.round.runs = fresh(self.round.runs)
            if not self.round.runs:
                self._give_up_round()
