"""Commits transactions in one group, as one command in its log.

The command carries the versions that the transactions have read or watched. The state machine runs it only if
none of them has changed, so validation and commit are one atomic step on every replica.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import READ
from comity.node.clients.connection import Connection
from comity.node.dispatch.tracking import track_reads
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import anonymous_session, submit
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.ticket_records import TicketRecordBuilder
from comity.node.runtime.errors import HELD, MOVED
from comity.node.txn.commit.clock import ScriptClock
from comity.node.txn.reply.node_commands import PUBLISH_COMMANDS, NestedNodeCommands
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import ResolvedCommands, Transaction
from comity.store.commands.once_receipts import RequestId
from comity.store.commands.transactions import encode_exec
from comity.store.payloads.batches import TicketRecord
from comity.store.scripts.effects import Read, encode_effects, with_format_check, with_stopped_time
from comity.store.scripts.net_writes import MIN_MERGED_COMMANDS, net_writes
from comity.store.scripts.overlay import Overlay
from comity.store.sessions.tickets import FENCED

MIN_REPLIES_SENT_FIRST = 8
"""After this many replies, the next batch waits for the next turn. The replies and the commit index then
leave first, so that clients and followers work while that batch runs.
"""
ARGUMENTS_PER_WRITE = 3
"""The assumed number of arguments of a script's write, for estimating how long its commit takes."""


class ConflictSet(msgspec.Struct, eq=False):
    """Executed requests whose writes form one log command, and so are applied all or not at all.

    Normally this is a whole batch. A batch that contains a retry is split, so that a request shares a set
    with a retried one only if keys or connections link them.
    """

    items: dict[int, Transaction] = {}
    """The requests, by their position in the execution order."""
    effects: dict[int, list[list[bytes]]] = {}
    """The write and publish commands that each request produced, by its position in the execution order."""
    footprint: set[object] = set()
    """The keys that the requests access, and their connection numbers."""
    publications: list[list[bytes]] = []
    """The PUBLISH commands to run once the effects have been applied."""
    swap_epoch: int = 0
    """The group's swap epoch (see `Catalogue.swap_epochs`) when the requests were proposed. In a later epoch,
    a retry must be routed again.
    """
    catalogue_version: int = 0
    """This node's catalogue version when the requests were proposed."""
    is_logged: bool = False
    """Whether a log entry validates the requests, as opposed to a read."""
    has_stopped_time: bool = False
    """Whether they have run at the log's time while that was stopped; see `lua.stopped_runs`."""
    queued_behind: Callable[[], Iterable[Transaction]] = tuple
    """Returns the requests that may be waiting for these. They have no deadline of their own."""

    def dependents(self) -> list[Connection]:
        """Return the connections that wait for the set's outcome."""
        return [txn.request.connection for txn in (*self.items.values(), *self.queued_behind())]

    def add(
        self, position: int, txn: Transaction, effects: list[list[bytes]], footprint: set[object]
    ) -> None:
        """Add an executed request, with the write and publish commands that it produced (`effects`), and its
        keys and connection number (`footprint`).
        """
        self.items[position], self.effects[position] = txn, effects
        self.footprint |= footprint

    def ticket_records(self, group: LogReplicaBase) -> list[TicketRecord]:
        """Return the ticket records of the proxied requests whose scripts have effects."""
        by_sender: dict[int, list[int]] = {}
        for position in sorted(self.items):
            if (request := self.items[position].request).session.ticket is not None:
                by_sender.setdefault(request.sender, []).append(position)
        found = TicketRecordBuilder(group.machine.context)
        for positions in by_sender.values():
            if any(self.effects[position] for position in positions):
                txns = [self.items[position] for position in positions]
                found.add_scripts(txns[0].request, txns[0].command, [txn.reply for txn in txns])
        return found.records


@dataclass(eq=False)
class GroupCommitter(Stage):
    """The commit stage of the transactions that have one group."""

    node_commands: NestedNodeCommands
    replying_epoch: int = -1
    """The `admission_epoch` of the last turn that answered at least `MIN_REPLIES_SENT_FIRST` requests."""

    def __post_init__(self) -> None:
        self.clock = ScriptClock(self.context)

    def commit_exec(
        self, txn: Transaction, group: GroupHandle, commands: ResolvedCommands, once: RequestId | None
    ) -> None:
        """Commit a MULTI without scripts, whose commands the group executes. The group may be remote."""
        connection, queued = txn.request.connection, txn.multi[0] if txn.multi else ()

        def on_reply(reply: bytes) -> bytes:
            track_reads(connection, (args for _, args in queued))
            return reply

        logged = encode_exec([read for _, read in txn.watches], commands, once)
        self.retries.submit(txn, group, logged, on_reply)

    def propose(
        self,
        group: LogReplicaBase,
        overlay: Overlay,
        conflict_set: ConflictSet,
        reads: list[Read],
        may_merge: bool,
        done: Callable[[list[Transaction]], None],
    ) -> None:
        """Commit the writes of transactions that have run on `overlay`, and answer them. `done` receives them
        if one of the `reads` is out of date, and otherwise an empty list. `may_merge` requires that the set
        contains every write made on the overlay.
        """
        data = [*chain.from_iterable(map(conflict_set.effects.__getitem__, sorted(conflict_set.effects)))]
        if overlay.has_publications:
            conflict_set.publications = [words for words in data if words[0].upper() in PUBLISH_COMMANDS]
            data = [words for words in data if words[0].upper() not in PUBLISH_COMMANDS]
        if (
            may_merge
            and len(data) >= MIN_MERGED_COMMANDS
            and not self.context.settings.text("notify-keyspace-events")
            and not group.machine.feed.settings.epoch
        ):
            data = net_writes(data, overlay.drafts)
        if conflict_set.has_stopped_time:
            reads = with_stopped_time(reads, overlay.format)
        command = encode_effects(
            with_format_check(reads, overlay.format) if data else reads, data, overlay.now_ms
        )
        self.expect_commit(overlay, len(data), len(command[2]))
        conflict_set.is_logged, proposed_ms = True, self.context.wall_ms
        sender = anonymous_session()
        sender.act_for(conflict_set.dependents)
        if group.serves_tickets:
            sender.session.commit_for(conflict_set.ticket_records(group))
        submit(
            group,
            [command],
            lambda replies: done(self._on_applied(group, proposed_ms, conflict_set, replies[0])),
            sender,
        )
        group.advance_commit(command)

    def expect_commit(self, overlay: Overlay, write_count: int, size: int) -> None:
        """Extend the cluster's timeouts if replicas will take long to apply an overlay's writes."""
        self.context.timeout_extension.expect_request(
            ARGUMENTS_PER_WRITE * write_count + len(overlay.reads), size
        )

    def _on_applied(
        self, group: LogReplicaBase, proposed_ms: int, conflict_set: ConflictSet, result: bytes
    ) -> list[Transaction]:
        """Handle the reply to a set's log command; see `finish`."""
        if result == FENCED:
            result = MOVED
            for txn in conflict_set.items.values():
                if (ticket := txn.request.session.ticket) is not None:
                    ticket.is_refused = True
        if result[:1] != b"-" and not conflict_set.has_stopped_time:
            self.clock.on_applied(group, proposed_ms)
        if result == resp.OK:
            group.record_write([txn.request for txn in conflict_set.items.values()])
        return self.finish(group, conflict_set, result)

    def finish(self, group: LogReplicaBase, conflict_set: ConflictSet, result: bytes) -> list[Transaction]:
        """End the transactions of a validated set, or return them if a key that they read has changed."""
        txns = [conflict_set.items[position] for position in sorted(conflict_set.items)]
        if len(txns) > 1:  # The writes cannot be attributed to single clients; see `Tracking.noloop`.
            for txn in txns:
                txn.request.mode = READ
        if result[:1] == b"-":
            self.retries.fail_all(txns, result)
            return []
        if result == resp.OK:
            if conflict_set.publications:
                with self.node_commands.awaiting_delivery(txns):
                    self.order.send_all(txns, [txn.reply for txn in txns])
                    self.node_commands.publish(conflict_set.publications)
            else:
                self.order.send_all(txns, [txn.reply for txn in txns])
            if len(txns) >= MIN_REPLIES_SENT_FIRST:
                self.replying_epoch = self.context.admission_epoch
                # The notice's timer cannot fire while the next batch runs. Followers would then apply this
                # batch just when the leader waits for them to store the next one.
                group.hasten_commit_notice()
        elif self.router.serving_handle(group.number).swap_epoch != conflict_set.swap_epoch:
            self.retries.fail_all(txns, HELD)
        else:
            return txns
        return []
