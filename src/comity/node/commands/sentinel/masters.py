"""Which node a sentinel calls the master of a keyspace, and when it announces a switch.

The master is normally the leader. But clients that subscribe to `+switch-master` drop their connections when
the master changes, and resend the commands that were in flight. go-redis does so also when an answer differs
from the previous one. A former leader still serves every command, so while a node has such subscribers, it
holds each master for as long as that one serves. So does a node that Redisson polls, because that library
drops its connections too, and with them the replies to its pops.

Other clients ask any sentinel, and reconnect whenever two answers differ. So a node's probes say which
masters it holds, and the others name those too. Nodes that hold different ones all switch to the leader.
"""

from dataclasses import dataclass, field

from comity.keyspaces.catalogue import DEFAULT
from comity.node.clients.connection import Connection
from comity.node.commands.pubsub.handlers import PubSub
from comity.node.control.sentinel_probes import DOWN_AFTER_NS, PROBE_INTERVAL_NS, SentinelProbes, Target
from comity.node.control.topology import HostPort, NodeLocator
from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

USUAL_MASTER_NAME = "mymaster"
POLL_INTERVAL_NS = 50 * MILLISECOND_NS
"""The interval between checks for lost masters, while a client subscribes to switches."""
GROUPS_PER_INTERVAL = 50
"""The polling interval grows by `POLL_INTERVAL_NS` per this many groups, to bound the cost of polling."""
IN_USE_NS = 600 * SECOND_NS
"""How long a node keeps probing after a client's last question."""


@dataclass
class _Announced:
    """The master that this node's clients know."""

    node: int
    address: HostPort
    is_lost: bool = False
    """Whether it has failed at some time, so that the next known leader replaces it."""


@dataclass(eq=False)
class SentinelMasters:
    """The master names, and the node that each stands for."""

    context: NodeContext
    locator: NodeLocator
    probes: SentinelProbes
    pubsub: PubSub
    own_name: str
    """The setting `sentinel_master`."""
    _announced: dict[str, _Announced] = field(default_factory=dict)
    """By master name. Without subscribers, it only bridges the times when no leader is known."""
    _held_by_peers: dict[int, tuple[int, dict[str, int]]] = field(default_factory=dict)
    """By peer, the time until which its last `HeldMasters` counts, and the masters in it."""
    _listers: set[Connection] = field(default_factory=set)
    """The clients that have listed the sentinels."""
    _pollers: set[Connection] = field(default_factory=set)
    """Those that have done so again, and count as subscribers."""
    _in_use_until_ns: int = 0
    _next_poll_ns: int = 0

    def __post_init__(self) -> None:
        self.aliases = list(dict.fromkeys([DEFAULT, USUAL_MASTER_NAME, self.own_name or DEFAULT]))
        """The names that stand for `default`, unless a keyspace has them."""
        self.context.timers.register_computed(TimerId.SENTINEL, self._on_timer, self._deadline_ns)
        self.pubsub.switch_subscription_listeners.append(self._before_subscription)

    @property
    def _holds_masters(self) -> bool:
        return bool(self.pubsub.switch_master_names or self._pollers)

    def names(self) -> list[str]:
        """Return all master names, with `default` first."""
        return list(dict.fromkeys([*self.locator.keyspace_names(), *self.aliases]))

    def nodes(self, name: str) -> list[int]:
        """Return the replicas of a master's first shard, with the leader first."""
        return self.locator.replica_nodes(self._keyspace(name))

    def master(self, name: str) -> int:
        """Return the node to which clients should go, or 0 if this node cannot tell.

        During an election that is the last master or any live replica, at which commands wait for the result.
        """
        if self.is_cut_off(name):
            return 0
        announced = self._announced.get(name)
        last = announced.node if announced and self._still_serves(name, announced) else 0
        held = {last} if announced and self._holds_masters else self._held_elsewhere(name)
        return (
            (held.pop() if len(held) == 1 else 0)
            or self._known_leader(name)
            or last
            or next(filter(self.probes.takes_clients, self._others_first(name)), 0)
        )

    def shown_master(self, name: str) -> int:
        """Return the master, or a stand-in for the replies that need an address even if it is down."""
        return self.master(name) or next(iter(self._others_first(name)), self.context.node)

    def is_cut_off(self, name: str) -> bool:
        """Return whether this node is in a minority, in which the keyspace does not work."""
        probes, group = self.probes, self._group(name)
        if probes.reaches_majority(self.locator.voters()):
            return False
        return not probes.can_serve(group) or (
            group.has_log and not probes.reaches_majority(self.nodes(name))
        )

    def _keyspace(self, name: str) -> str:
        return name if self.locator.has_keyspace(name) else DEFAULT

    def _group(self, name: str) -> GroupHandle:
        return self.locator.router.serving_handle(self.locator.shards(self._keyspace(name)).groups[0])

    def _others_first(self, name: str) -> list[int]:
        """Return the replicas with this node last, because it may be the only one without a leader."""
        return sorted(self.nodes(name), key=lambda node: node == self.context.node)

    def _known_leader(self, name: str) -> int:
        """Return the leader if it takes clients, or else 0. Without a log, any such replica will do."""
        group = self._group(name)
        if not group.has_log:
            nodes = list(self.locator.nodes_of(group.number))
        elif group.number in self.locator.router.proxies:
            nodes = [self.probes.reported_leaders.get(group.number, 0)]
        else:
            nodes = [self.locator.leader_of(group.number)]
        return next(filter(self.probes.takes_clients, nodes), 0)

    def _held_elsewhere(self, name: str) -> set[int]:
        """Return the live masters that other nodes hold for their subscribers."""
        return {
            masters[name]
            for until_ns, masters in self._held_by_peers.values()
            if self.context.now_ns < until_ns and name in masters and self.probes.takes_clients(masters[name])
        }

    def _still_serves(self, name: str, master: _Announced) -> bool:
        probes, node = self.probes, master.node
        if (
            master.is_lost
            or not probes.takes_clients(node)
            or master.address != self.locator.address_of(node)
        ):
            return False
        if not probes.can_probe(node):
            return self._known_leader(name) in (0, node)
        return not probes.fails((node, self._group(name).number))

    # -- polling

    def on_question(self) -> None:
        """Start or continue probing."""
        self._in_use_until_ns = self.context.now_ns + IN_USE_NS
        self.context.timers.invalidate(TimerId.SENTINEL)

    def on_sentinels_listed(self, connection: Connection) -> None:
        """Recognize a client that polls. Other clients list the sentinels at most once per connection."""
        if connection in self._listers and connection not in self._pollers:
            self._before_subscription()
            self._pollers.add(connection)
            self.context.timers.invalidate(TimerId.SENTINEL)
        elif connection.number > 0 and not connection.closed:
            self._listers.add(connection)
            connection.call_on_close(self._forget)

    def _forget(self, connection: Connection) -> None:
        self._listers.discard(connection)
        self._pollers.discard(connection)
        self.context.timers.invalidate(TimerId.SENTINEL)

    def on_probe(self, peer: int, group: int, body: bytes | memoryview) -> None:
        """Answer a peer's probe, and note the masters that it holds."""
        if body:
            until_ns = self.context.now_ns + DOWN_AFTER_NS + self.context.timeout_extension.ns
            self._held_by_peers[peer] = until_ns, messages.decode(messages.HeldMasters, body).nodes
            self.context.timers.invalidate(TimerId.SENTINEL)
        self.probes.on_probe(peer, group)

    def _before_subscription(self) -> None:
        """Catch up, so that a new subscriber receives no switch that the answers already show."""
        if not self._holds_masters:
            self._note_answers()
        self._announce_switches()

    def _deadline_ns(self) -> int:
        if self._holds_masters:
            return self._next_poll_ns
        ends_ns = [self._in_use_until_ns]
        if self._held_by_peers and self.context.node in self.locator.voters():
            # The clients of other sentinels may ask this one next, and its first answer must agree.
            ends_ns += [until_ns for until_ns, _ in self._held_by_peers.values()]
        next_round_ns = self.probes.last_round_ns + PROBE_INTERVAL_NS
        return next_round_ns if next_round_ns < max(ends_ns) else NEVER

    def _on_timer(self) -> None:
        now_ns, intervals = self.context.now_ns, 1 + self.locator.group_count // GROUPS_PER_INTERVAL
        self._next_poll_ns = now_ns + intervals * POLL_INTERVAL_NS
        if self._holds_masters:
            self._announce_switches()
        else:
            self._note_answers()
        if now_ns >= self.probes.last_round_ns + PROBE_INTERVAL_NS:
            self._send_round()

    def _send_round(self) -> None:
        nodes, body = self.locator.voters(), b""
        if self._holds_masters:
            held = {name: master.node for name, master in self._announced.items() if not master.is_lost}
            nodes, body = self.locator.members(), messages.encode(messages.HeldMasters(held))
        elif self.context.now_ns < self._in_use_until_ns:
            body = messages.encode(messages.HeldMasters({}))
        targets = {target for name in self._announced for target in self._targets(name)}
        self.probes.send_round(nodes, targets, body)

    def _targets(self, name: str) -> list[Target]:
        """Return the probes for what this node's own replica cannot tell about a master."""
        master, group = self._announced[name], self._group(name).number
        leads = self._known_leader(name) == master.node
        if group in self.locator.router.proxies:
            return [(node, group) for node in (master.node, *(() if leads else self.nodes(name)))]
        return [] if leads else [(master.node, group)]

    def _note_answers(self) -> None:
        self._announced = {name: self._first(name) for name in self.names()}

    def _announce_switches(self) -> None:
        """Replace each master that no longer serves or is disputed, as soon as a leader is known."""
        self._announced = {name: self._announced.get(name) or self._first(name) for name in self.names()}
        for name, old in self._announced.items():
            is_cut_off = self.is_cut_off(name)
            if not old.is_lost and (is_cut_off or not self._still_serves(name, old)):
                old.is_lost = True
                self.probes.reported_leaders.pop(self._group(name).number, None)  # It predates the loss.
            must_go = old.is_lost or self._is_disputed(name, old)
            if must_go and not is_cut_off and (leader := self._known_leader(name)):
                new = self._announced[name] = _Announced(leader, self.locator.address_of(leader))
                if new.address != old.address:
                    self.pubsub.announce_switch(
                        " ".join((name, *old.address, *new.address)).encode(), is_public=name in self.aliases
                    )

    def _is_disputed(self, name: str, master: _Announced) -> bool:
        return bool(self._held_elsewhere(name) - {master.node})

    def _first(self, name: str) -> _Announced:
        node = self.shown_master(name)
        return _Announced(node, self.locator.address_of(node))
