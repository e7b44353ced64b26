"""Lets the replicas of a shard take turns at the jobs of a queue.

The leader applies a push first, so its workers would win every race for a job. But each replica sees in the
log which node's blocking pop has taken a job, and whose has come too late. From that they all derive an order
of the nodes, without any message. A node yields one job to each node ahead of it, for a few commits at most.

The order is only a hint, and is not stored. If replicas disagree on it, their pops race or a turn passes.
"""

import re
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial

from comity.node.dispatch.blocking.waiters import NULL_REPLIES, Waiter, WaitKey, awaited_keys, wait_class_of
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.context import NodeContext
from comity.node.runtime.ranked_set import RankedSet
from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.payloads.batches import Batch
from comity.store.types.streams.read_options import option_value
from comity.store.work_commands import WORK_COMMANDS
from comity.units import MILLISECOND_NS

TURN_COMMITS = 3
MIN_TURN_NS, MAX_TURN_NS = 10 * MILLISECOND_NS, 500 * MILLISECOND_NS
MAX_QUEUES = 1024
MAX_NAME_BYTES = 1024

Queue = tuple[WaitKey, bytes]
"""A key and a `Waiter.wait_class`."""

_POPS = {name: TABLE[name] for name in WORK_COMMANDS if "blocking" in TABLE[name].flags}
_FIRST_STRING = re.compile(rb"\$(\d+)\r\n")


@dataclass(slots=True)
class _Order:
    nodes: list[int] = field(default_factory=list)
    """The nodes that seem to have workers, each once. The last has taken the latest job."""
    commit_ns: int | None = None
    """How long this node's last pop took. None if its last turn went to a client that it proxies for."""
    is_timed: bool = False
    """Whether the queue's rank in `PopTurns.yielded` is the end of the current turn."""


@dataclass(eq=False)
class PopTurns:
    """One node's view of whose turn it is."""

    context: NodeContext
    orders: OrderedDict[Queue, _Order] = field(default_factory=OrderedDict)
    """The `MAX_QUEUES` queues that have last given a job, the latest last."""
    yielded: RankedSet[Queue] = field(default_factory=RankedSet)
    """The queues that may hold jobs for which no idle client was woken, ranked by the end of the turn."""

    def observe(self, replica: LogReplica) -> None:
        """Follow the pops in a replica's log from now on."""
        if replica.machine.on_ticketed_batch is None:
            replica.machine.on_ticketed_batch = partial(self._on_batch, replica.number)

    def _on_batch(self, number: int, batch: Batch, replies: list[bytes]) -> None:
        for args, reply in zip(batch.commands, replies, strict=False):
            command = _POPS.get(args[0].upper()) if args else None
            if command and reply[:1] != b"-" and (command.timeout_at or option_value(args, b"BLOCK")):
                self._on_pop(number, batch.origin, command, args, reply)

    def _on_pop(self, number: int, node: int, command: Command, args: list[bytes], reply: bytes) -> None:
        keys, wait_class = awaited_keys(command, args), wait_class_of(command, args)
        if reply in NULL_REPLIES:
            for key in keys:
                if (order := self.orders.get(((number, key), wait_class))) and node not in order.nodes:
                    order.nodes.insert(-1, node)
            return
        key = keys[0]
        if len(keys) > 1 and (named := _FIRST_STRING.search(reply)):
            key = reply[named.end() : named.end() + int(named[1])]
        if len(key) + len(wait_class) <= MAX_NAME_BYTES:
            self._on_job_taken(((number, key), wait_class), node)

    def _on_job_taken(self, queue: Queue, node: int) -> None:
        order = self.orders[queue] = self.orders.pop(queue) if queue in self.orders else _Order()
        if node in order.nodes:  # Those ahead of it have let their turns pass. Their next pops add them.
            del order.nodes[: order.nodes.index(node) + 1]
        order.nodes.append(node)
        order.is_timed = False
        if node == self.context.node:
            order.commit_ns = None
        if len(self.orders) > MAX_QUEUES:
            self.orders.popitem(last=False)

    def on_pop_answered(self, waiter: Waiter) -> None:
        """Record how long the pop of one of this node's own clients has taken."""
        for wait_key in waiter.keys:
            if order := self.orders.get((wait_key, waiter.wait_class)):
                order.commit_ns = self.context.now_ns - waiter.request.arrived_ns

    def nodes_ahead(self, queue: Queue) -> int:
        """Return the number of nodes that should get a job before this one."""
        order, node = self.orders.get(queue), self.context.node
        return order.nodes.index(node) if order and order.commit_ns is not None and node in order.nodes else 0

    def try_yield(self, queue: Queue, limit_ns: int) -> bool:
        """Leave a queue to the `nodes_ahead`. Return False if their turn could last until `limit_ns`."""
        context, order = self.context, self.orders[queue]
        assert order.commit_ns is not None
        distance_ns = max(context.round_trip_ns.get(node, 0) for node in order.nodes)
        turn_ns = min(max(TURN_COMMITS * order.commit_ns + distance_ns, MIN_TURN_NS), MAX_TURN_NS)
        if context.now_ns + turn_ns >= limit_ns:
            return False
        if not (order.is_timed and queue in self.yielded):
            order.is_timed = True
            self.yielded.put(queue, context.now_ns + turn_ns)
        return True

    def skip_ahead(self, queue: Queue) -> None:
        """Make it this node's turn."""
        if ahead := self.nodes_ahead(queue):
            del self.orders[queue].nodes[:ahead]
