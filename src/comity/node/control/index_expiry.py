"""Drops the temporary indexes that no node has used for their idle time.

Each node remembers when it last resolved an index for a client, or applied a write to one of its documents.
So a use sends and logs nothing. When an index seems idle to the metadata leader, it asks the other members,
and then deletes the documents and removes the index from the catalogue, as FT.DROPINDEX DD does. After a
failure in between, the index is still there to find the remaining documents.

What is unknown counts as a use: the time before a node started or began to lead, and the last contact with a
member that does not answer. An index can therefore be dropped late, but not early. Only durations are
exchanged, so the nodes' clocks need not agree.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.keyspaces import databases, indexes
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.write_state import state_of
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.index import KIND_IDLE_QUERY, KIND_IDLE_REPORT, IdleQuery, IdleReport
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.replica.logged import next_aligned_ns
from comity.store.state.index_definition import Definition
from comity.units import SECOND_NS

CHECK_INTERVAL_NS = SECOND_NS
"""How often a node wakes up while a temporary index exists."""
ANSWER_WAIT_NS = 2 * SECOND_NS
"""How long the leader waits for the members. Each that runs has sent it some message within this time."""
MAX_DELETIONS = 64
"""The indexes whose documents are deleted at the same time."""

Deleter = Callable[[int, Definition, Callable[[bool], None]], None]
"""Deletes the documents of a database's index, and tells a function whether it has succeeded."""


@dataclass(eq=False)
class IndexExpiry:
    """The uses that this node knows of, and on the metadata leader the decision to drop an index."""

    context: NodeContext
    metadata: MetadataGroup
    peers: Peers
    _delete_documents: Deleter | None = None
    _limits_ns: dict[int, int] = field(default_factory=dict)
    """The idle time of each temporary index, by its number."""
    _used_ns: dict[int, int] = field(default_factory=dict)
    """The latest known use of each index. Writes to a replica are entered with some delay."""
    _watching_since_ns: int = 0
    """The time of the first check after the last one that found this node unable to drop indexes."""
    _query: IdleQuery | None = None
    _answered: set[int] = field(default_factory=set)
    _is_dropping: bool = False
    _deleting: set[int] = field(default_factory=set)
    _emptied: set[int] = field(default_factory=set)
    """The indexes whose documents have been deleted, until the next change of the catalogue drops them."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.INDEX_EXPIRY, self._on_timer)

    def delete_with(self, deleter: Deleter) -> None:
        """Set the function that deletes documents. It belongs to a higher layer."""
        self._delete_documents = deleter

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Begin to count the idle time of new temporary indexes, and forget the dropped ones."""
        now_ns = self.context.now_ns
        self._limits_ns = {
            each.number: each.idle_seconds * SECOND_NS
            for _, each in indexes.all_indexes(catalogue)
            if each.idle_seconds is not None
        }
        self._used_ns = {number: self._used_ns.get(number, now_ns) for number in self._limits_ns}
        if self._limits_ns:
            self._timer.advance(next_aligned_ns(now_ns, CHECK_INTERVAL_NS))

    def record_use(self, number: int) -> None:
        """Restart the idle time of an index, if it is temporary."""
        self._record(number, self.context.now_ns)

    def _record(self, number: int, used_ns: int) -> None:
        if number in self._used_ns:
            self._used_ns[number] = max(self._used_ns[number], used_ns)

    def _collect_writes(self) -> None:
        for replica in self.metadata.router.log_replicas():
            for number in replica.machine.context.search_indexes.take_written():
                self.record_use(number)

    def on_query(self, peer: int, _group: int, query: IdleQuery) -> None:
        """Tell the leader the idle times. An index that this node does not know yet may be in use."""
        self._collect_writes()
        now_ns = self.context.now_ns
        idle_ns = {number: now_ns - self._used_ns.get(number, now_ns) for number in query.numbers}
        self.context.send(peer, 0, KIND_IDLE_REPORT, messages.encode(IdleReport(query.name, idle_ns)))

    # -- the leader

    def _on_timer(self) -> None:
        now_ns, writes = self.context.now_ns, state_of(self.metadata.catalogue)
        self._timer.set(next_aligned_ns(now_ns, CHECK_INTERVAL_NS) if self._limits_ns else NEVER)
        self._collect_writes()
        # A standby does not see the searches at its source, and a write block freezes the indexes too.
        if not (self.metadata.ready and self.metadata.is_leader) or writes.follower or writes.is_blocked:
            self._watching_since_ns, self._query = now_ns + CHECK_INTERVAL_NS, None
        elif self._query is not None:
            if now_ns >= self._query.name[1] + ANSWER_WAIT_NS + self.context.timeout_extension.ns:
                self._decide(self._query)
        elif not self._is_dropping and (due := [n for n in self._limits_ns if self._is_idle(n, now_ns)]):
            self._query, self._answered = IdleQuery((self.context.incarnation, now_ns), due), set()
            for peer in sorted(self._unanswered() & self.peers.up):
                self.context.send(peer, 0, KIND_IDLE_QUERY, messages.encode(self._query))
            if not self._unanswered():
                self._decide(self._query)

    def _is_idle(self, number: int, at_ns: int) -> bool:
        if number not in self._limits_ns or number in self._deleting:
            return False
        return max(self._used_ns[number], self._watching_since_ns) + self._limits_ns[number] <= at_ns

    def _unanswered(self) -> set[int]:
        return set(self.metadata.members.everyone()) - self._answered - {self.context.node}

    def on_report(self, peer: int, _group: int, report: IdleReport) -> None:
        """Record a member's uses, and decide once all have answered."""
        for number, idle_ns in report.idle_ns.items():
            self._record(number, self.context.now_ns - idle_ns)
        if self._query is not None and self._query.name == report.name:
            self._answered.add(peer)
            if not self._unanswered():
                self._decide(self._query)

    def _decide(self, query: IdleQuery) -> None:
        self._query, metadata = None, self.metadata
        if not metadata.members.quorum(self._answered | {self.context.node}):
            return  # This node may have been deposed without knowing it.
        for node in self._unanswered():
            heard_ns = max(self.peers.last_contact_ns.get(node, 0), self._watching_since_ns)
            for number in query.numbers:
                self._record(number, min(heard_ns + ANSWER_WAIT_NS, self.context.now_ns))
        catalogue, idle = metadata.catalogue, self._idle_at(query)
        found = [(home, each) for home, each in indexes.all_indexes(catalogue) if each.number in idle]
        if not all(each.deletes_documents for _, each in found):
            self._drop(query)
        for home, each in found:
            if each.deletes_documents and len(self._deleting) < MAX_DELETIONS:
                self._deleting.add(each.number)
                done = partial(self._on_deleted, each.number)
                assert self._delete_documents is not None
                self._delete_documents(databases.database_of(catalogue, home), each, done)

    def _idle_at(self, query: IdleQuery) -> set[int]:
        """Return the indexes that had been idle for long enough everywhere when a query was sent."""
        return {number for number in query.numbers if self._is_idle(number, query.name[1])}

    def _on_deleted(self, number: int, is_empty: bool) -> None:
        self._deleting.remove(number)
        if is_empty:
            self._emptied.add(number)
            self._drop(None)

    def _drop(self, query: IdleQuery | None) -> None:
        """Drop the emptied indexes, and the idle ones of a query that keep their documents."""
        if not self._is_dropping:
            self._is_dropping, emptied, self._emptied = True, self._emptied, set()
            edit = partial(self._without_idle, query, emptied)
            self.metadata.change(edit, "the removal of idle indexes", lambda _: True, self._on_dropped)

    def _without_idle(self, query: IdleQuery | None, emptied: set[int], catalogue: Catalogue) -> Catalogue:
        idle = self._idle_at(query) if query else set()
        found = [
            each
            for _, each in indexes.all_indexes(catalogue)
            if each.number in (emptied if each.deletes_documents else idle)
        ]
        for each in found:
            name = each.name[:128].decode(errors="backslashreplace")
            self.context.log_event("idle index", index=name, seconds=each.idle_seconds)
        identities = {indexes.names_of(catalogue, each).identity for each in found}
        return indexes.without_indexes(catalogue, identities)

    def _on_dropped(self, _reply: bytes) -> None:
        self._is_dropping = False
        if self._emptied:
            self._drop(None)
