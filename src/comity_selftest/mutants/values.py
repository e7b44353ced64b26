"""Mutants of collections, blocking commands, client-side caching, Pub/Sub and scripts, tested with Raft."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.commands.pubsub.handlers import PubSub
from comity.node.commands.pubsub.receiver import PublicationReceiver
from comity.node.commands.pubsub.sender import PublicationSender, Replies
from comity.node.dispatch.blocking.clients import BlockedClients
from comity.node.dispatch.tracking import TrackingTable
from comity.node.host import Host
from comity.node.runtime.errors import NO_QUORUM
from comity.node.runtime.messages.publication import Publication
from comity.node.txn.validate import read_sets
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import BRIEF_PARTITIONS, bad_links, often, quick, world
from comity.simulator.settings import Settings
from comity.store.values.balance import Path, split
from comity.store.values.node import Node
from comity.store.values.rows import Rows
from comity.store.values.tree import Tree

_host_init, _allocate_value_id, _delete_value = Host.__init__, Rows.allocate_value_id, Rows.delete_value
_rows_init = Rows.__init__
_tracking_on_change, _blocked_on_reply = vars(TrackingTable)["_on_change"], vars(BlockedClients)["_on_reply"]
"""The original methods, which the mutants wrap."""
_free_value_ids: dict[int, list[int]] = {}
"""The IDs of deleted values that `reuse_value_id` hands out again, by `id` of their `Rows`."""


def init_without_free_ids(self: Rows, *arguments: Any) -> None:
    """Clear the free IDs left by an earlier object at the same address, possibly from another simulation."""
    _free_value_ids.pop(id(self), None)
    _rows_init(self, *arguments)


def forget_and_free_id(self: Rows, value: int) -> None:
    """Make the ID of a deleted value available for reuse."""
    _delete_value(self, value)
    _free_value_ids.setdefault(id(self), []).append(value)


def reuse_value_id(self: Rows) -> int:
    """Give a new value the ID of a deleted one, if there is any."""
    free = _free_value_ids.get(id(self))
    return free.pop() if free else _allocate_value_id(self)


def inserted_uncounted(self: Tree, path: Path, leaf: Node, at: int, size: int, value: Any) -> None:
    """Insert an element without updating the counts in the parent nodes."""
    if self.has_values:
        leaf.values.insert(at, value)
        size += len(value) if isinstance(value, bytes) else 8
    leaf.size += size
    self.nodes.content_bytes += size
    self.root = split(self.nodes, path, leaf, at)


def deliver_duplicates(self: PublicationReceiver, stream: Any, publication: Publication) -> None:
    """Deliver a message again if its number has been delivered already."""
    if publication.number > stream.delivered:
        stream.waiting[publication.number] = publication
    else:
        self.deliver(publication)


def hold_no_reply(self: PublicationSender, publisher: Connection) -> Replies:
    """Let a publisher's reply leave at once."""
    return Replies(self.context.now_ns, [])


def start_reading_by_local_clock(self: Host, *arguments: Any, **options: Any) -> None:
    """Create a node whose reads evaluate TTLs by its local clock."""

    def read(before: Any, context: Any, commands: Sequence[list[bytes]], *more: Any, **named: Any) -> Any:
        stamped, context.now_ms = context.now_ms, self.context.wall_ms
        try:
            return before(commands, *more, **named)
        finally:
            context.now_ms = stamped

    _host_init(self, *arguments, **options)
    for group in self.router.log_replicas():
        machine = group.machine
        machine.try_read = partial(read, machine.try_read, vars(machine)["_context"])  # type: ignore[method-assign]


def ignore_disconnect(self: BlockedClients, connection: Any) -> None:
    """Keep a blocked client waiting after it has disconnected."""


def retry_indeterminate_pop(self: BlockedClients, waiter: Any, replies: list[bytes]) -> list[bytes] | None:
    """Treat a pop with an unknown outcome as a definite failure, so that it is retried."""
    unknown = replies[0].startswith(b"-INDETERMINATE")
    answer: list[bytes] | None = _blocked_on_reply(self, waiter, [NO_QUORUM] if unknown else replies)
    return answer


def give_up_at_deadline(self: ClientRequest, context: Any) -> bool:
    """Do not wait for the outcome of a pop that may be in the log."""
    return False


def invalidate_first_only(self: TrackingTable) -> None:
    """Invalidate only the first of the keys that a log entry changed."""
    self.context.changes.changes_by_command = self.context.changes.changes_by_command[:1]
    _tracking_on_change(self)


def empty_read_set(overlay: Any, conflict_set: Any) -> list[Any]:
    """Report an empty read set, so that a script's writes ignore concurrent changes."""
    return []


_frequent_flushes = partial(Settings, jitter_us=1000, bounds={"flush_bytes": 16_384})
_CRASHES = often("crash crash-all crash-leader", 300, 20, 100)

restarts = world(_frequent_flushes(), _CRASHES)
"""A scenario with frequent flushes and restarts, so that much is written to and reread from the storage
engine.
"""

restarts_with_small_leaves = world(
    _frequent_flushes(thresholds={"store.values.balance.MAX_LEAF_BYTES": 64}), _CRASHES
)
"""The same, with leaves so small that most collections have rows."""

jumps = world(Settings(jitter_us=1000), often("jump jump jump transfer", 60, 0))
"""A scenario in which wall clocks jump frequently."""

one_way_partitions = world(Settings(jitter_us=1000), often("one-way one-way isolate", 1200, 5300))
"""A scenario in which one-way and full partitions last until clients get indeterminate errors."""

mutant = partial(Mutant, nodes=3, per_second=200)

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="pop-for-who-is-gone",
        wrong="a blocking pop removes an element for a disconnected client",
        rule="no element is popped for a disconnected client",
        replacements=((BlockedClients, "on_disconnect", ignore_disconnect),),
    ),
    mutant(
        name="pop-again",
        wrong="a pop with an unknown outcome is retried after a change of leader",
        rule="every popped element is delivered to a client",
        replacements=(
            (BlockedClients, "_on_reply", retry_indeterminate_pop),
            (ClientRequest, "awaits_outcome", give_up_at_deadline),
        ),
        plan=one_way_partitions,
        duration_ms=15_000,
        per_second=400,
    ),
    mutant(
        name="change-untold",
        wrong="when several keys change at once, only the first is invalidated",
        rule="a tracking client receives an invalidation for every change",
        replacements=((TrackingTable, "_on_change", invalidate_first_only),),
    ),
    mutant(
        name="message-twice",
        wrong="a Pub/Sub message in a duplicated frame is delivered twice",
        rule="messages are delivered once, in publication order",
        replacements=((PublicationReceiver, "_accept", deliver_duplicates),),
        plan=world(bad_links(), BRIEF_PARTITIONS),
        per_second=60,
    ),
    mutant(
        name="message-overtaken",
        wrong="PUBLISH replies before the other nodes have delivered its message",
        rule="a message that is published after another's reply arrives after it",
        replacements=((PublicationSender, "_replies_of", hold_no_reply),),
        plan=world(bad_links(), BRIEF_PARTITIONS),
        per_second=60,
    ),
    mutant(
        name="message-gap-hidden",
        wrong="a node keeps its subscribers although a peer has skipped their messages",
        rule="a subscriber that may have missed a message is disconnected",
        replacements=((PubSub, "_on_missed", always(None)),),
        plan=world(quick(), often("isolate", 2000, 1200, 1500)),
        per_second=60,
    ),
    mutant(
        name="script-over-changed-reads",
        wrong="a script's writes are applied although the keys it read have changed",
        rule="scripts run atomically",
        replacements=((read_sets, "of_batch", empty_read_set),),
        plan=world(bad_links(), BRIEF_PARTITIONS),
    ),
    mutant(
        name="rows-of-two-values",
        wrong="a new value reuses the ID, and so the storage rows, of a deleted value",
        rule="storage rows belong to one value and are deleted with it",
        replacements=(
            (Rows, "__init__", init_without_free_ids),
            (Rows, "delete_value", forget_and_free_id),
            (Rows, "allocate_value_id", reuse_value_id),
        ),
        plan=restarts_with_small_leaves,
        duration_ms=12_000,
    ),
    mutant(
        name="size-drifts",
        wrong="adding an element to a large collection does not update its size",
        rule="a collection's size equals its number of elements",
        replacements=((Tree, "_finish_insert", inserted_uncounted),),
        plan=world(quick()),  # No faults: values must grow beyond one row, which takes many writes.
        per_second=800,
    ),
    mutant(
        name="expired-field-comes-back",
        wrong="a read expires hash fields by the local clock",
        rule="a field that was seen to expire never reappears",
        replacements=((Host, "__init__", start_reading_by_local_clock),),
        plan=jumps,
    ),
)
