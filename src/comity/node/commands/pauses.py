"""CLIENT PAUSE and UNPAUSE, which cover every member unless the connection's scope is its node.

Each node holds its own clients (`clients.pause`), and nothing is stored. The node that gets the command sends
it to all others, and replies once none of them has an earlier command in progress. A node that starts during
the pause learns of it from its peers.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.commands.client_queries import ClientQueries, Result
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS, SECOND_NS

MAX_PAUSE_MS = 1 << 53
POLL_NS = 10 * MILLISECOND_NS
DRAIN_NS = 3 * SECOND_NS
"""How long CLIENT PAUSE waits for earlier commands. The last poll must end within the request deadline."""

PAUSE, UNPAUSE, POLL, INHERIT = b"PAUSE", b"UNPAUSE", b"PAUSE-POLL", b"PAUSE-INHERIT"
PEER_SUBCOMMANDS = (PAUSE, UNPAUSE, POLL, INHERIT)
"""The subcommands of CLIENT that nodes send each other. Each result is 1 while earlier commands run."""

_ONE_NODE = "for this node alone, send COMITY.SCOPE NODE first"


@dataclass(eq=False)
class ClusterPause:
    """Both ends of a pause that covers the cluster."""

    context: NodeContext
    clients: ClientManager
    peers: Peers
    queries: ClientQueries
    pops_in_flight: Collection[int]
    """The blocked clients that are consuming data now. During a pause, no others begin to."""
    _draining: list[ClientRequest] = field(default_factory=list)
    """The CLIENT PAUSE commands that wait for the next poll."""
    _unfinished: list[tuple[Connection, int]] = field(default_factory=list)
    """The clients whose earlier commands may still write, each with its count of replies after those."""
    _has_missed_commands: bool = True
    """Whether this node has had no PAUSE or UNPAUSE since its start, so that its peers may know better."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.CLUSTER_PAUSE, self._poll)

    def pause(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle CLIENT PAUSE timeout [WRITE|ALL]."""
        wait_ns, writes_only = _parse(args)
        if connection.options.has_node_scope:
            self.clients.pause.begin(wait_ns, writes_only, holds_peers=True)
            return resp.OK
        if self.context.is_disposable:
            return resp.error(
                f"ERR CLIENT PAUSE cannot reach a backend's other processes: nothing was done; {_ONE_NODE}"
            )
        reached, absent = self._members()
        if absent:
            return resp.error(
                f"ERR CLIENT PAUSE needs every member, but node {_listed(absent)} is unreachable: "
                f"nothing was done; {_ONE_NODE}"
            )
        is_busy, _ = self.execute(args)
        if not (reached or is_busy):
            return resp.OK
        request = self.clients.reply_later(connection, args)
        self.queries.send(args, reached, partial(self._on_results, request))
        return None

    def unpause(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle CLIENT UNPAUSE."""
        self.execute(args)
        reached, absent = ([], []) if connection.options.has_node_scope else self._members()

        def encode_reply(_: dict[int, Result], missing: list[int]) -> bytes:
            if not (missing := sorted([*missing, *absent])):
                return resp.OK
            return resp.error(
                f"INDETERMINATE no answer from node {_listed(missing)}: the pause has ended on the other "
                "nodes, and ends there with its timeout or a restart"
            )

        return self.queries.ask(connection, args, reached, encode_reply)

    def execute(self, args: list[bytes]) -> Result:
        """Run one of `PEER_SUBCOMMANDS` on this node."""
        name, pause = args[1].upper(), self.clients.pause
        if name == UNPAUSE:
            pause.end()
        elif name == PAUSE or (name == INHERIT and self._has_missed_commands):
            pause.begin(*_parse(args), holds_peers=False)
            writers = self.clients.indirect_writers()
            self._unfinished = [(each, each.answered_commands + each.outstanding) for each in writers]
        if name in (PAUSE, UNPAUSE):
            self._has_missed_commands = False
        return int(self._is_busy()), b""

    def on_link_up(self, peer: int) -> None:
        """Tell a peer, which may have restarted, about the rest of a pause."""
        pause = self.clients.pause
        left_ms = (pause.cluster_until_ns - self.context.now_ns) // MILLISECOND_NS
        if left_ms > 0 and peer in self.peers.up:
            args = [b"CLIENT", INHERIT, b"%d" % left_ms, b"WRITE" if pause.writes_only else b"ALL"]
            self.queries.send(args, [peer], lambda _results, _missing: None)

    def _members(self) -> tuple[list[int], list[int]]:
        """Return the other members that can be paused, and those that cannot."""
        others = set(self.peers.router.default.core.members.everyone()) - {self.context.node}
        reached = others.intersection(self.peers.up)
        return sorted(reached), sorted(others - reached)

    def _is_busy(self) -> bool:
        """Return whether a command that began before the pause may still write."""
        pause = self.clients.pause
        self._unfinished = [
            (each, count)
            for each, count in self._unfinished
            if pause.until_ns and each.outstanding and each.answered_commands < count
        ]
        return bool(pause.until_ns) and (
            bool(self._unfinished or self.pops_in_flight)
            or not self.peers.router.has_answered(pause.since_ns)
        )

    def _on_results(self, request: ClientRequest, results: dict[int, Result], missing: list[int]) -> None:
        now_ns = self.context.now_ns
        busy = [node for node, (count, _) in results.items() if count]
        if self._is_busy():
            busy.append(self.context.node)
        if missing:
            reply = resp.error(
                f"INDETERMINATE no answer from node {_listed(missing)}: it may still take writes, and the "
                "other nodes are paused; repeat the command, or send CLIENT UNPAUSE"
            )
        elif not busy:
            reply = resp.OK
        elif now_ns >= request.arrived_ns + DRAIN_NS:
            reply = resp.error(
                f"INDETERMINATE all nodes are paused, but earlier commands run at node {_listed(busy)}; "
                "repeat the command, or send CLIENT UNPAUSE"
            )
        else:
            self._draining.append(request)
            self._timer.advance(now_ns + POLL_NS)
            return
        self.clients.deliver([request], [reply])

    def _poll(self) -> None:
        self._timer.set(NEVER)
        requests, self._draining = self._draining, []
        for request in requests:
            reached, absent = self._members()
            if absent:
                self._on_results(request, {}, absent)
            else:
                self.queries.send([b"CLIENT", POLL], reached, partial(self._on_results, request))


def _parse(args: list[bytes]) -> tuple[int, bool]:
    """Return the duration of CLIENT PAUSE in nanoseconds, and whether it covers only writes."""
    if len(args) < 3:
        raise syntax_error()
    mode = args[3].upper() if len(args) == 4 else b"ALL"
    if mode not in (b"ALL", b"WRITE") or len(args) > 4:
        raise CommandError(b"ERR CLIENT PAUSE mode must be WRITE or ALL")
    try:
        wait_ms = integer(args[2])
    except CommandError:
        raise CommandError(b"ERR timeout is not an integer or out of range") from None
    if wait_ms < 0:
        raise CommandError(b"ERR timeout is negative")
    return min(wait_ms, MAX_PAUSE_MS) * MILLISECOND_NS, mode == b"WRITE"


def _listed(nodes: Collection[int]) -> str:
    return ", ".join(map(str, sorted(nodes)))
