"""Background clients that check that a node never leaves a waiting client in the dark.

A blocked client or a subscriber of notifications must get an error or be disconnected if its node stays cut
off. A subscriber that is never disconnected must see every write. See `Settings.waiting_clients`.
"""

from comity.node.groups.base import GroupHandle
from comity.node.runtime.dynamic_config import PARTIAL_NOTIFICATIONS
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.workloads.clients import encode_command
from comity.simulator.workloads.connection import RespConnection
from comity.units import MILLISECOND_NS, SECOND_NS

TICK_NS = 100 * MILLISECOND_NS
GRACE_NS = 2 * SECOND_NS
"""The time for a poll or a read lease, which a cut-off node gets in addition to two request deadlines."""
WRITE_TIMEOUT_TICKS = 10


class _BackgroundClient(RespConnection):
    """A client that acts on a timer, and reconnects until the faults end."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__(cluster, node)
        self.key = f"{cluster.trial.prefix}{{waited}}"
        """The prefix of these clients' keys. Its hash tag keeps them in one shard."""
        self.ticks = 0
        """The number of ticks for which the client has been waiting in vain."""
        cluster.world.after(TICK_NS, self._on_timer)

    def _on_timer(self) -> None:
        self.cluster.world.after(TICK_NS, self._on_timer)
        if self.connection:
            self.tick()
        elif self.node_is_listening and not self.cluster.healed:
            self.open(f"waiter{self.node}")
            self.begin()

    def begin(self) -> None:
        """Send the first command of a new connection."""

    def tick(self) -> None:
        """Raise `ViolationFound` if the client has waited at a cut-off node for too long."""
        process, links = self.cluster.processes[self.node], self.cluster.network.links
        is_cut_off = all(link.cuts for link in links.values() if link.target == self.node)
        if process.host is None or process.paused or not is_cut_off or not self.depends_on_peers():
            self.ticks = 0
            return
        self.ticks += 1
        if self.ticks * TICK_NS > 2 * process.host.context.request_timeout_ns + GRACE_NS:
            raise ViolationFound(
                "waiter", f"a cut-off node has left a {type(self).__name__} waiting", self.node
            )

    def group(self) -> GroupHandle | None:
        """Return the node's handle for the clients' keys, or None if the node is down."""
        host = self.cluster.processes[self.node].host
        return None if host is None else host.router.tables[0].route_key(self.key.encode())

    def depends_on_peers(self) -> bool:
        """Return whether what the client waits for can happen at another node."""
        return len(self.cluster.processes) > 1

    def disconnected(self) -> None:
        self.connection = self.ticks = 0


class BlockedClient(_BackgroundClient):
    """Waits without a timeout for a list that is never pushed to."""

    def begin(self) -> None:
        self.write(encode_command("BLPOP", self.key, 0))

    def received(self, connection: int, data: bytes) -> None:
        """Start again after an error, which is the only correct reply."""
        if connection == self.connection:
            if data[:1] != b"-":
                raise ViolationFound("waiter", f"BLPOP of a missing list has returned {data!r}", self.node)
            self.close()


class NumberWriter(_BackgroundClient):
    """Turns notifications on, then writes numbered keys. It retries each on other nodes until it succeeds."""

    acknowledged = -1
    """The number of the last key that was written, 0 if there is none, or -1 before notifications are on."""

    def tick(self) -> None:
        if self.ticks > WRITE_TIMEOUT_TICKS:
            self.close()
        elif self.ticks:
            self.ticks += 1
        elif not self.cluster.healed:
            self.ticks = 1
            if self.acknowledged < 0:
                exemption = PARTIAL_NOTIFICATIONS, "yes"
                self.write(encode_command("CONFIG", "SET", "notify-keyspace-events", "K$", *exemption))
            else:
                self.write(encode_command("SET", f"{self.key}{self.acknowledged + 1}", "written"))

    def received(self, connection: int, data: bytes) -> None:
        if connection != self.connection:
            return
        if data == b"+OK\r\n":
            self.acknowledged, self.ticks = self.acknowledged + 1, 0
        else:
            self.close()

    def disconnected(self) -> None:
        super().disconnected()
        self.node = self.node % len(self.cluster.processes) + 1


class Subscriber(_BackgroundClient):
    """Receives the notifications of a `NumberWriter`'s keys."""

    def __init__(self, cluster: Cluster, node: int, writer: NumberWriter) -> None:
        super().__init__(cluster, node)
        self.writer = writer
        self.seen: set[int] = set()
        """The numbers of the keys that this connection has been notified of."""
        self.first_due = 0
        """Earlier writes had ended before the subscription. A lagging node may still report some of them."""

    def begin(self) -> None:
        self.first_due = self.writer.acknowledged + 1
        self.write(encode_command("PSUBSCRIBE", f"__keyspace@0__:{self.key}*"))

    def depends_on_peers(self) -> bool:
        return bool(self.seen) and super().depends_on_peers()

    def received(self, connection: int, data: bytes) -> None:
        for reply in self.parse_replies(data) if connection == self.connection else ():
            if isinstance(reply, Exception):
                self.close()
                return
            if reply[0] == "pmessage":
                self.seen.add(int(reply[2].rpartition("}")[2]))

    def disconnected(self) -> None:
        super().disconnected()
        self.seen = set()

    def check(self) -> None:
        """Check, after recovery, that each write since the first notification arrives, or that the node
        disconnects the subscriber once it has waited a request timeout for the rest.
        """
        world, host = self.cluster.world, self.cluster.processes[self.node].host
        limit_ns = world.now_ns + (host.context.request_timeout_ns if host else 0) + GRACE_NS
        while missed := self._missed_writes():
            if world.now_ns > limit_ns:
                raise ViolationFound(
                    "waiter", f"a subscriber has missed write {min(missed)} and is still connected", self.node
                )
            world.run_until(world.now_ns + TICK_NS)

    def _missed_writes(self) -> set[int]:
        group = self.group()
        if not self.seen or group is None or group.guarantees.may_lose_writes:
            return set()
        first = max(min(self.seen), self.first_due)
        return set(range(first, self.writer.acknowledged + 1)) - self.seen


def start_waiting_clients(cluster: Cluster) -> list[Subscriber]:
    """Start a writer, and both kinds of waiting clients at each node. Return the subscribers."""
    writer = NumberWriter(cluster, cluster.honest_nodes[0])
    for node in cluster.honest_nodes:
        BlockedClient(cluster, node)
    return [Subscriber(cluster, node, writer) for node in cluster.honest_nodes]
