"""What a group knows about the sender of a request: the consistency that it wants and has seen."""

from collections.abc import Sequence
from typing import Protocol

import msgspec
from xxhash import xxh3_128_digest

from comity.node.clients.ticket import Ticket
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION
from comity.store.payloads.batches import TicketRecord

LEVELS = (LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL)
"""The consistency levels that a client can request."""

APPLIED = "applied"
"""An internal consistency level for reads that are pipelined behind a write. Once this replica has applied
the write, its local state is recent enough for them.
"""

Written = dict[tuple[int, str, int], int]
"""Where a connection has written: the log index of its last write, by (group ID, keyspace name, term).

A group without a log has the requested write quorum in place of the term, and the time of the write in place
of the index.
"""

Contexts = dict[bytes, tuple[int, bytes]]
"""Which siblings a connection has read: the group's ID and the core's context, by `context_id`."""
MAX_CONTEXTS = 1024
EVERY_SIBLING = b"*"
"""The context of a flush, which covers the values on all replicas that respond."""


def context_id(keyspace: str, key: bytes) -> bytes:
    """Return a short name for a key, which a reshard does not change."""
    return xxh3_128_digest(b"%a%b" % (keyspace, key))


class RetiredReplica(Protocol):
    """A replica that no longer serves its group, but still answers the commands that it accepted earlier."""

    def advance_session(self, session: Session) -> None:
        """Advance a session's token to the state applied on this replica."""


class Session(msgspec.Struct, eq=False):
    """A client's consistency settings, and its position in each group. The groups advance the positions."""

    level: str = ""
    """The requested consistency level, or an empty string for the keyspace's default."""
    read_quorum: int = 0
    """The read quorum that the client chose with COMITY.QUORUM, or 0 for the keyspace's default."""
    write_quorum: int = 0
    """The write quorum that the client chose with COMITY.QUORUM, or 0 for the keyspace's default."""
    tokens: dict[int, bytes] = {}
    """The session token for each replication group ID. A token records which of the group's writes the client
    has observed, so that later reads are not older.
    """
    written: Written = {}
    """The positions of the connection's writes, for WAIT."""
    contexts: Contexts = {}
    """The contexts of the keys that were used last in keyspaces with siblings, oldest first."""
    retired_replica: RetiredReplica | None = None
    """The replica that still owes this connection replies, although it no longer serves its group."""
    ticket: Ticket | None = None
    """The ticket of the request, if another node has proxied it here."""
    ticket_records: Sequence[TicketRecord] = ()
    """In the session of a commit of scripts, the ticket records of those that have tickets."""
    has_spanning_script: bool = False
    """Whether a replica has returned the client's next script, because it needs other groups too."""
    awaited_index: int = 0
    """If the session comes from a node that routes keys differently, the index that the metadata log had
    there. See `KeyRouter.is_behind`.
    """
    is_unordered: bool = False
    """Whether linearizable commands on different keys need no order, like the parts of one command."""
    is_shared: bool = False
    """Whether the commands are from different clients of another node; see `groups.relay_pool`."""

    def fork(self, default_level: str = "") -> Session:
        """Return the session for a part of a command. It shares the positions, so the part advances them."""
        level = self.level or default_level
        return Session(level, self.read_quorum, self.write_quorum, self.tokens, self.written, self.contexts)

    def allow_any_order(self) -> None:
        """Let this sender's linearizable commands on different keys run in parallel."""
        self.is_unordered = True

    def mark_shared(self) -> None:
        """Record that each command is from another client, and so must not wait or fail for the others."""
        self.is_shared = True

    def on_caught_up(self) -> None:
        """Record that this node has reached `awaited_index`."""
        self.awaited_index = 0

    def remember_contexts(self, contexts: Contexts) -> None:
        """Add or replace contexts, and forget the oldest beyond `MAX_CONTEXTS`."""
        for name, context in contexts.items():
            self.contexts.pop(name, None)
            self.contexts[name] = context
        while len(self.contexts) > MAX_CONTEXTS:
            del self.contexts[next(iter(self.contexts))]

    def cover_every_sibling(self, group: int, names: Sequence[bytes]) -> None:
        """Let this fork delete unread siblings too, given each `context_id`. Its parent is not affected."""
        self.contexts = dict.fromkeys(names, (group, EVERY_SIBLING))

    def use_ticket(self, ticket: Ticket) -> None:
        """Have the replies to this sender's writes recorded under a ticket."""
        self.ticket = ticket

    def commit_for(self, ticket_records: Sequence[TicketRecord]) -> None:
        """Have this sender's commit of scripts carry their ticket records."""
        self.ticket_records = ticket_records

    def on_script_returned(self) -> None:
        """Record that the next script has to run on this node, because it needs several groups."""
        self.has_spanning_script = True

    def take_spanning_script(self) -> bool:
        """Return and clear `has_spanning_script`."""
        found, self.has_spanning_script = self.has_spanning_script, False
        return found

    def include(self, other: Session) -> None:
        """Take over the positions of a session that has acted for this one."""
        self.tokens |= other.tokens
        self.written |= other.written

    def pass_on(self, sessions: Sequence[Session]) -> None:
        """Advance the sessions for which this one has acted in a log."""
        for number, token in self.tokens.items():
            for session in sessions:
                if session.tokens.get(number, b"") < token:
                    session.tokens[number] = token
        for session in sessions if self.written else ():
            session.written.update(self.written)

    def await_retired_replica(self, replica: RetiredReplica) -> None:
        """Record that the outstanding replies will come from a replica that has stopped serving its group."""
        self.settle_retired_replica()
        self.retired_replica = replica

    def settle_retired_replica(self) -> None:
        """If the last reply came from a replica that no longer serves its group, advance the session token to
        that replica's applied state.
        """
        if self.retired_replica is not None:
            self.retired_replica.advance_session(self)
            self.retired_replica = None
