"""Proxies commands to a group that is replicated on other nodes.

Each batch from one connection is one request to one replica. The connection waits for the replies before it
continues, which preserves its order. If the replica is lost, the request is retried on another only if that
is safe: for reads, for the steps of two-phase commit, and for writes that a log can deduplicate. Other writes
are reported as indeterminate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comity.keyspaces.options import AnyProtocol
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.groups.base import MAX_BATCH_COMMANDS, PROXY_KEY_BIT, STALE_EPOCH, RemoteGroup
from comity.node.groups.copies import UNKNOWN_TERM
from comity.node.groups.idempotency import InflightRequest, ProxyRequestIds
from comity.node.groups.peers import Peers
from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import (
    INDETERMINATE,
    MOVED,
    NO_QUORUM,
    OVERLOADED,
    REPLICA_BEHIND,
    TIMEOUT_PREFIXES,
)
from comity.replica import EVENTUAL, LINEARIZABLE, NEVER, SESSION, KeyedProtocol, View

WARM_UP_NS = 1_000_000_000
"""A replica whose connection is younger than this is avoided, because it may still be catching up."""
AVOID_LAGGING_NS = 100_000_000
"""How long a replica is avoided after it has reported that it lags."""
GRACE_NS = 200_000_000
"""The extra time before a request times out here. The replica times out first, and knows more about the
outcome.
"""


class GroupProxy(RemoteGroup):
    """Sends this node's client commands to the replicas of one remote group."""

    validates_commands = True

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
        self.key = number | PROXY_KEY_BIT
        self.clients = clients
        self.peers = peers
        self.replica_nodes: tuple[int, ...] = ()
        self.requests: dict[int, InflightRequest] = {}
        """The requests in flight, by request ID, oldest first."""
        self.request_ids = ProxyRequestIds(context)
        self.waiting_bytes = 0
        self._epoch = 0
        """The epoch of the replica set (view) that `replica_nodes` comes from."""
        self._lag_reported_ns: dict[int, int] = {}
        """The time at which each replica last reported that it lags."""

    def apply_view(self, view: View) -> None:
        self._epoch = view.epoch
        self.replica_nodes = view.nodes

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """Merge two session tokens: the greater log position, or the result of a leaderless protocol's
        `join_tokens`. If the protocol has no such function, the second token wins.
        """
        join = self.protocol.join_tokens if isinstance(self.protocol, KeyedProtocol) else max
        return join(first, second) if join and first and second else second or first

    def is_disconnected(self) -> bool:
        return self.peers.up.isdisjoint(self.replica_nodes)

    # -- commands

    def check_command(self, request: ClientRequest, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Account for a command in a batch, or return `OVERLOADED` if the batch would exceed one frame or the
        command limit. The replica does all other validation.
        """
        size = sum(map(len, args))
        if request.output_bytes and (
            request.output_bytes + size > self.context.bounds.frame_bytes
            or len(request.commands) >= MAX_BATCH_COMMANDS
        ):
            return OVERLOADED
        request.output_bytes += size
        request.validated.append((route, args, []))
        if route.kind != READ:
            request.mode = LOG
        return None

    def submit(self, request: ClientRequest) -> None:
        """Send a batch of commands to a replica."""
        request.session.settle_retired_replica()
        request.begin(LOG, self.number)
        request.size = sum([len(word) for args in request.commands for word in args])
        self.waiting_bytes += request.size
        inflight = self.request_ids.build_request(request, 0, self.has_log)
        inflight.swap_epoch = self.swap_epoch
        inflight.retried = request.may_have_executed
        self._send(inflight)
        self.admission_epoch = STALE_EPOCH  # This request may fill the queue, so make admission check again.

    def _send(self, inflight: InflightRequest) -> None:
        """Send a request to the most suitable replica."""
        context, run = self.context, inflight.client_request
        level = run.level
        if level == EVENTUAL and run.follows_watch(self.number):
            level = SESSION  # A read after WATCH must not be older than the watched version, on any replica.
        able = self._candidate_replicas()
        inflight.target, inflight.may_decline = self._choose_replica(able, run, level), len(able) > 1
        request = context.next_request_id()
        self.requests[request] = inflight
        trace = ""
        if run.trace is not None:
            inflight.trace = context.tracer.begin(
                "proxy", run.trace.context, keyspace=self.name, to=inflight.target
            )
            trace = inflight.trace.context.traceparent()
        relay = messages.Relay(
            context.incarnation,
            request,
            run.protocol,
            level,
            run.session.tokens.get(self.number, b""),
            inflight.commands,
            (run.session.read_quorum, run.session.write_quorum),
            run.credentials,
            run.is_internal,
            inflight.may_decline,
            trace,
            inflight.swap_epoch,
        )
        context.send(inflight.target, self.number, messages.KIND_RELAY, messages.encode(relay))
        context.dirty_groups[self.key] = None

    def on_peer_lost(self, peer: int, gone: bool) -> None:
        """Retry the requests to a lost peer on another replica where that is safe. Fail the other requests if
        the peer's process has exited (`gone`), or else leave them to time out.
        """
        for request in [request for request, asked in self.requests.items() if asked.target == peer]:
            inflight = self.requests[request]
            if not inflight.retryable or self.is_disconnected():
                if gone:
                    self._fail(request)
                continue
            self._finish(request)
            inflight.retried = True
            self._send(inflight)
        self._sort_requests()

    def _finish(self, request: int, failed: str = "") -> InflightRequest:
        """Stop tracking a request, end its span, and return it."""
        inflight = self.requests.pop(request)
        if inflight.trace is not None:
            self.context.tracer.end(inflight.trace, failed)
            inflight.trace = None
        return inflight

    def _sort_requests(self) -> None:
        """Restore the arrival order of `requests` after a retry has added an old request at the end."""
        self.requests = dict(
            sorted(self.requests.items(), key=lambda each: each[1].client_request.arrived_ns)
        )

    def _candidate_replicas(self) -> Sequence[int]:
        """Return the replicas that are likely to answer soon: members that have been connected for a while
        and do not lag. Each criterion is dropped if no replica meets it.
        """
        peers, now = self.peers, self.context.now_ns
        linked: Sequence[int] = self.replica_nodes
        if not (peers.up.issuperset(linked) and peers.members.issuperset(linked)):
            linked = [node for node in linked if node in peers.members] or linked
            linked = [node for node in linked if node in peers.up] or linked
        linked = [
            node for node in linked if now - peers.connected_since_ns.get(node, 0) >= WARM_UP_NS
        ] or linked
        if not self._lag_reported_ns:
            return linked
        late = {node for node, since_ns in self._lag_reported_ns.items() if now - since_ns < AVOID_LAGGING_NS}
        return [node for node in linked if node not in late] or linked[:1]

    def _choose_replica(self, able: Sequence[int], request: ClientRequest, level: str) -> int:
        """Choose the replica for a batch: the preferred leader, if it is a candidate, for a log's writes and
        linearizable reads, and otherwise one of the nearest candidates.

        Any replica can serve a session, because it waits until it has caught up with the session's token.
        """
        if self.has_log and self.preferred_leader in able and (request.mode != READ or level == LINEARIZABLE):
            return self.preferred_leader
        near = self.peers.nearest(able)
        return near[request.sender % len(near)]

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Handle a replica's replies to proxied commands. Replies to requests from before this node restarted
        are ignored, because request IDs repeat.
        """
        if kind == messages.KIND_RELAYS_ADVANCING:
            self.on_requests_advancing(messages.decode(messages.RelaysAdvancing, body))
            return True
        if kind != messages.KIND_RELAYED:
            return False
        relayed = messages.decode(messages.Relayed, body)
        inflight = self.requests.get(relayed.request)
        if relayed.incarnation != self.context.incarnation or inflight is None:
            return True
        self._finish(relayed.request)
        if inflight.may_decline and REPLICA_BEHIND in relayed.replies:
            self._lag_reported_ns[peer] = self.context.now_ns
            self._send(inflight)
            self._sort_requests()
            return True
        run, replies = inflight.client_request, inflight.checked_replies(relayed.replies)
        if not self.request_ids.release(inflight, relayed.replies):
            renewed = self.request_ids.build_request(run, 0, self.has_log)
            renewed.swap_epoch = inflight.swap_epoch
            self._send(renewed)
            self._sort_requests()
            return True
        self.waiting_bytes -= run.size
        if len(replies) != run.count:
            self.clients.deliver_error([run], INDETERMINATE)
            return True
        if not replies[-1].startswith(TIMEOUT_PREFIXES):
            self.deadlines.on_progress(run.arrived_ns)
        elif self.context.now_ns - run.arrived_ns >= self.context.bounds.request_deadline_ns:
            self.deadlines.on_timeout(affects_reads=run.info.kind == READ)
        if relayed.token:
            run.session.tokens[self.number] = relayed.token
        if relayed.written:
            run.session.written.update(relayed.written)
        elif relayed.written is None and run.mode == LOG:
            self._assume_write(run.session, relayed.token)
        # A blocking command or COMITY.AT would be repeated without its request ID, and a prepare as a new
        # transaction.
        loses_id = run.is_internal or (inflight.client_ids and (run.finish or run.is_rewritten))
        if inflight.retried and run.mode == LOG and (loses_id or inflight.swap_epoch != self.swap_epoch):
            # The new group could not recognize commands that an earlier attempt has executed.
            replies = [INDETERMINATE if reply == MOVED else reply for reply in replies]
        if replies[-1] == MOVED and run.finish is None:
            # Unless the replica has merely stopped early, the two nodes have different catalogue versions.
            # The commands are then held until they agree.
            done = replies.index(MOVED)
            commands = inflight.commands if inflight.retried else run.commands
            if inflight.retried:
                run.mark_maybe_executed(commands[done:])
            run.count = done
            if done and relayed.is_partial:
                self.clients.requeue_rest(run, commands[done:])
                self.clients.deliver([run], replies[:done])
                return True
            if done:  # First, because holding the others may time them out.
                self.clients.deliver([run], replies[:done])
            self.clients.requeue_rest(run, commands[done:], hold=True)
        else:
            self.clients.deliver([run], replies)
        return True

    def _assume_write(self, session: Session, token: bytes) -> None:
        """Record a write that a node of an earlier release has executed without reporting its position."""
        if self.has_log:
            session.written[self.number, self.keyspace_name, UNKNOWN_TERM] = int.from_bytes(token, "big")
        else:
            session.written[self.number, self.keyspace_name, session.write_quorum] = self.context.now_ns

    def rejection(self) -> bytes | None:
        """Reject commands while too many requests or bytes are in flight."""
        bounds = self.context.bounds
        many = len(self.requests) >= bounds.commands_waiting or self.waiting_bytes >= bounds.waiting_bytes
        return OVERLOADED if many else None

    # -- timers

    def oldest_ns(self) -> int:
        return next(iter(self.requests.values())).client_request.arrived_ns if self.requests else NEVER

    def deadline_ns(self) -> int:
        if not self.requests:
            return NEVER
        return self.deadlines.started_ns(self.oldest_ns()) + self.context.request_timeout_ns + GRACE_NS

    def on_timer(self, now_ns: int) -> None:
        """Time out the requests that are past their deadline."""
        limit_ns = self.deadlines.late_ns(self.context.request_timeout_ns + GRACE_NS)
        while self.oldest_ns() <= limit_ns:
            self.deadlines.on_timeout(affects_reads=True)
            self._fail(next(iter(self.requests)))

    def on_requests_advancing(self, notice: messages.RelaysAdvancing) -> None:
        """Restart the deadlines of the requests that wait in a replica's queue, and of those behind them."""
        if notice.incarnation == self.context.incarnation:
            for request in notice.requests:
                if inflight := self.requests.get(request):
                    self.deadlines.on_progress(inflight.client_request.arrived_ns)

    def extend_script_deadlines(self, peer: int) -> None:
        for inflight in self.requests.values():
            if inflight.target == peer and inflight.client_request.info.runs_script:
                inflight.client_request.arrived_ns = self.context.now_ns
        self._sort_requests()

    def retire(self) -> None:
        for inflight in self.requests.values():
            inflight.client_request.bar_pipelining()

    def fail_pending(self) -> None:
        for request in list(self.requests):
            self._fail(request)

    def _fail(self, request: int) -> None:
        run = self._finish(request, "given up").client_request
        self.waiting_bytes -= run.size
        self.clients.deliver_error([run], INDETERMINATE if run.mode == LOG else NO_QUORUM)

    # -- introspection

    @property
    def idle(self) -> bool:
        return not self.requests

    def status(self) -> dict[str, Any]:
        return {
            "protocol": self.protocol.name,
            "held": False,
            "epoch": self._epoch,
            "nodes": list(self.replica_nodes),
            "waiting_commands": len(self.requests),
        }
