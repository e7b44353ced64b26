"""A keyspace that other nodes hold: its commands are carried out there, and the answers brought back.

A run of one connection's commands is one request to one node; a connection waits for its answer before it
goes on, so order is kept. Where that node is gone another is asked, if it does no harm to carry them out
twice: reads, and what a log knows by its number. Of all else it is unknown then whether it was carried out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comity.keyspaces.options import AnyProtocol
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import NOBODY, CommandGroup
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import PAST, REMOTE, RUN_COMMANDS, RemoteGroup
from comity.node.groups.idempotency import InflightRequest, ProxyRequestIds
from comity.node.groups.peers import Peers
from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import BEHIND, INDETERMINATE, MOVED, NO_QUORUM, OVERLOADED
from comity.replica import EVENTUAL, LINEARIZABLE, NEVER, SESSION, KeyedProtocol, View

NEW_NS = 1_000_000_000
"""Who was started so lately is asked last: it may have to learn what it has missed."""
BEHIND_NS = 100_000_000
"""Who has much to catch up with is not asked for so long, where others are there."""
GRACE_NS = 200_000_000
"""The holder gives up first, and knows more of what became of it."""


class GroupProxy(RemoteGroup):
    """The requests of this node's clients to a keyspace held elsewhere."""

    choosy = True

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        peers: Peers,
        number: int,
        name: str,
        protocol: AnyProtocol,
    ) -> None:
        super().__init__(context, number, name, protocol)
        self.key = number | REMOTE
        self.clients = clients
        self.peers = peers
        self.holders: tuple[int, ...] = ()
        self.requests: dict[int, InflightRequest] = {}
        """The runs that are under way, in the order they came."""
        self.numbering = ProxyRequestIds(context)
        self.waiting_bytes = 0
        self._epoch = 0
        self._behind_ns: dict[int, int] = {}
        """When a holder said last that it had much to catch up with."""

    def adopt(self, view: View) -> None:
        """Other nodes hold it now."""
        self._epoch = view.epoch
        self.holders = view.nodes

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """Positions in a log are compared; the protocol joins all others, where it can without a core."""
        join = self.protocol.join_tokens if isinstance(self.protocol, KeyedProtocol) else max
        return join(first, second) if join and first and second else second or first

    # -- commands

    def suits(self, run: CommandGroup, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Note a command that is to join a run, as far as one frame has room: the holder judges the rest."""
        size = sum(map(len, args))
        if run.makes and (
            run.makes + size > self.context.bounds.frame_bytes or len(run.commands) >= RUN_COMMANDS
        ):
            return OVERLOADED
        run.makes += size
        run.looked.append((route, args, []))
        if route.kind != READ:
            run.mode = LOG
        return None

    def take(self, run: CommandGroup) -> None:
        """Have a holder carry out a run of commands."""
        connection = run.connection
        connection.arrived()
        connection.begin(LOG, self.number, run.count)
        run.size = sum([len(word) for args in run.commands for word in args])
        self.waiting_bytes += run.size
        asked = self.numbering.ask(run, 0, self.logged)
        asked.repeated = bool(connection.given) and any(map(connection.was_given, run.commands))
        self._ask(asked)
        self.moment = PAST  # It may be the last one that there is room for.

    def _ask(self, asked: InflightRequest) -> None:
        """Send a run to whoever is the best to carry it out."""
        context, run, connection = self.context, asked.run, asked.run.connection
        level = run.level
        if level == EVENTUAL and any(number == self.number for number, _ in connection.watches):
            level = SESSION  # What is read after WATCH is not older than what is watched, whoever answers.
        able = self._able()
        asked.target, asked.choosy = self._target(able, run, level), len(able) > 1
        request = context.request()
        self.requests[request] = asked
        trace = ""
        if run.trace is not None:
            asked.trace = context.spans.begin("proxy", run.trace.mark, keyspace=self.name, to=asked.target)
            trace = asked.trace.mark.write()
        relay = messages.Relay(
            context.incarnation,
            request,
            connection.protocol,
            level,
            connection.tokens.get(self.number, b""),
            asked.commands,
            (connection.read_quorum, connection.write_quorum),
            connection.rights.name if connection.restricted and connection.rights else b"",
            connection.importing,
            asked.choosy,
            trace,
        )
        context.send(asked.target, self.number, messages.KIND_RELAY, messages.encode(relay))
        context.stirred[self.key] = None

    def peer_lost(self, peer: int, gone: bool) -> None:
        """What a node was given may never be answered: another is asked, where that does no harm."""
        for request in [request for request, asked in self.requests.items() if asked.target == peer]:
            asked = self.requests[request]
            if not asked.repeatable or not self.peers.up.intersection(self.holders):
                if gone:
                    self._give_up(request)
                continue
            self._over(request)
            asked.repeated = True
            self._ask(asked)
        self._in_order()

    def _over(self, request: int, failed: str = "") -> InflightRequest:
        """Nothing is heard of a request any more."""
        asked = self.requests.pop(request)
        if asked.trace is not None:
            self.context.spans.end(asked.trace, failed)
            asked.trace = None
        return asked

    def _in_order(self) -> None:
        """What was asked again came earlier than what is under way behind which it stands now."""
        self.requests = dict(sorted(self.requests.items(), key=lambda each: each[1].run.arrived_ns))

    def _able(self) -> Sequence[int]:
        """The holders that can be expected to answer soon; any where none can."""
        peers, now = self.peers, self.context.now_ns
        linked: Sequence[int] = self.holders
        if not (peers.up.issuperset(linked) and peers.members.issuperset(linked)):
            linked = [node for node in linked if node in peers.members] or linked
            linked = [node for node in linked if node in peers.up] or linked
        linked = [node for node in linked if now - peers.since_ns.get(node, 0) >= NEW_NS] or linked
        if not self._behind_ns:
            return linked
        late = {node for node, since_ns in self._behind_ns.items() if now - since_ns < BEHIND_NS}
        return [node for node in linked if node not in late] or linked[:1]

    def _target(self, able: Sequence[int], run: CommandGroup, level: str) -> int:
        """Who is asked: the leader where it has to decide, else one of those that are nearest. Each of these
        is as good for a session: that shows what it has seen, and the holder waits until it has as much."""
        if self.logged and self.first in able and (run.mode != READ or level == LINEARIZABLE):
            return self.first
        near = self.peers.nearest(able)
        return near[run.connection.number % len(near)]

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """The holder's answers. What was asked before this node started anew has the same numbers."""
        if kind != messages.KIND_RELAYED:
            return False
        relayed = messages.decode(messages.Relayed, body)
        asked = self.requests.get(relayed.request)
        if relayed.incarnation != self.context.incarnation or asked is None:
            return True
        self._over(relayed.request)
        if asked.choosy and BEHIND in relayed.replies:
            self._behind_ns[peer] = self.context.now_ns
            self._ask(asked)
            self._in_order()
            return True
        run, replies = asked.run, asked.certain(relayed.replies)
        if not self.numbering.answered(asked, relayed.replies):
            self._ask(self.numbering.ask(run, 0, self.logged))
            self._in_order()
            return True
        self.waiting_bytes -= run.size
        if len(replies) != run.count:
            self.clients.deliver_error([run], INDETERMINATE)
            return True
        if relayed.token:
            run.connection.tokens[self.number] = relayed.token
        if replies[-1] == MOVED and run.finish is None:
            # The holder knows more than this node, or less: soon both will know the same.
            done = replies.index(MOVED)
            commands = asked.commands if asked.repeated else run.commands
            if asked.repeated:
                run.connection.returned_by_others(commands[done:])
            self.clients.return_to(run.connection, commands[done:], hold=True)
            run.count, replies = done, replies[:done]
        if replies:
            self.clients.deliver([run], replies)
        return True

    def refusal(self) -> bytes | None:
        """Too much waits already."""
        bounds = self.context.bounds
        many = len(self.requests) >= bounds.commands_waiting or self.waiting_bytes >= bounds.waiting_bytes
        return OVERLOADED if many else None

    # -- time

    def oldest_ns(self) -> int:
        """When the first request under way arrived."""
        return next(iter(self.requests.values())).run.arrived_ns if self.requests else NEVER

    def deadline_ns(self) -> int:
        """When the first request is given up."""
        if not self.requests:
            return NEVER
        return self.oldest_ns() + self.context.bounds.request_deadline_ns + GRACE_NS

    def wake(self, now_ns: int) -> None:
        """Give up on what was not answered."""
        limit_ns = now_ns - self.context.bounds.request_deadline_ns - GRACE_NS
        while self.oldest_ns() <= limit_ns:
            self._give_up(next(iter(self.requests)))

    def depart(self) -> None:
        """A replica here serves the keyspace again: what is under way is answered still, and nothing joins
        it."""
        for asked in self.requests.values():
            asked.run.connection.served = NOBODY

    def give_up(self) -> None:
        """The keyspace is no more."""
        for request in list(self.requests):
            self._give_up(request)

    def _give_up(self, request: int) -> None:
        run = self._over(request, "given up").run
        self.waiting_bytes -= run.size
        self.clients.deliver_error([run], INDETERMINATE if run.mode == LOG else NO_QUORUM)

    # -- looking inside

    @property
    def idle(self) -> bool:
        """Whether nothing is under way."""
        return not self.requests

    def status(self) -> dict[str, Any]:
        """For /status."""
        return {
            "protocol": self.protocol.name,
            "held": False,
            "epoch": self._epoch,
            "nodes": list(self.holders),
            "waiting_commands": len(self.requests),
        }
