"""Finds the earlier flushes that a flush has only repeated, as when a cluster client flushes each primary.

A flush *repeats* an earlier one of the same keyspaces if no client has written in between. Undoing the
earlier one then restores all that either has deleted. The node checks this after the flush, without clocks:

- A group with a log has deleted no key since the first flush that followed the earlier one's marker.
- In a group without a log, no node has coordinated a write since before the earlier flush.
- The flush has dropped no search index that is newer than the earlier flush.

If a group or a node does not answer, the flushes stay separate events.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec import UNSET

from comity.keyspaces.catalogue import Catalogue, DestructiveEvent
from comity.keyspaces.destructive_events import log_of, marker_of
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import read_from_groups
from comity.node.groups.peer_input import PeerHandler, decoding_handler
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.store.commands.markers import MARKERS, tokens_in
from comity.store.sessions.receipts import digest_of

MAX_QUERIES = 256
"""The oldest unanswered queries beyond this number are forgotten."""


class _Query(NamedTuple):
    nodes: frozenset[int]
    digests: dict[int, bytes]
    done: Callable[[str | None], None]


def candidates(
    catalogue: Catalogue, event: DestructiveEvent, dropped_indexes: Collection[int]
) -> list[DestructiveEvent]:
    """Return the earlier events that a flush repeats unless keys have been written."""
    return [
        each
        for each in log_of(catalogue).events
        if each.number < event.number
        and (each.keyspaces, each.kept) == (event.keyspaces, event.kept)
        and each.flush is not UNSET
        and each.flush.version >= max(dropped_indexes, default=0)
    ]


@dataclass(eq=False)
class RepeatedFlushes:
    """Asks groups and nodes for their writes. An answer may never come, so callers need a timeout."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    _queries: dict[int, _Query] = field(default_factory=dict)

    def find(
        self,
        event: DestructiveEvent,
        earlier: Sequence[DestructiveEvent],
        groups: Sequence[GroupHandle],
        done: Callable[[tuple[int, ...]], None],
    ) -> None:
        """Pass `done` the numbers of the `candidates` that a finished flush of `groups` has repeated."""
        outdated: set[int] = set()

        def on_writes(writes: str | None) -> None:
            same = [each for each in earlier if each.flush is not UNSET and each.flush.writes == writes]
            reads = [
                (group, [[MARKERS]], partial(on_markers, group)) for group in groups if same and group.has_log
            ]
            read_from_groups(reads, partial(finish, same))

        def on_markers(group: GroupHandle, replies: list[bytes]) -> None:
            tokens = tokens_in(replies[0])
            outdated.update(
                each.number for each in (event, *earlier) if marker_of(each, group.number) not in tokens
            )

        def finish(same: list[DestructiveEvent], errors: list[bytes]) -> None:
            is_current = not errors and event.number not in outdated
            done(tuple(each.number for each in same if is_current and each.number not in outdated))

        self.read_writes(groups, on_writes)

    def read_writes(self, groups: Sequence[GroupHandle], done: Callable[[str | None], None]) -> None:
        """Pass `done` a digest of the latest writes to the groups without a log, or None if it is unknown."""
        context, numbers = self.context, [group.number for group in groups if not group.has_log]
        others = self.peers.members - {context.node}
        if not numbers:
            done("")
        elif any(peer not in self.peers.up or peer in self.peers.silent for peer in others):
            done(None)
        else:
            query = messages.WritesQuery(context.incarnation, context.next_request_id(), numbers)
            self._queries[query.number] = _Query(others | {context.node}, {}, done)
            if len(self._queries) > MAX_QUERIES:
                del self._queries[next(iter(self._queries))]
            for peer in sorted(others):
                context.send(peer, 0, messages.KIND_WRITES_QUERY, messages.encode(query))
            self.on_answer(context.node, 0, self._answer_to(query))

    def _answer_to(self, query: messages.WritesQuery) -> messages.LastWrites:
        found = map(self.router.replicas.get, query.groups)
        replicas = [each for each in found if each is not None and not each.has_log]
        digest = digest_of([self.context.incarnation, query.groups, [each.last_write for each in replicas]])
        is_writing = any(each.is_writing() for each in replicas)
        return messages.LastWrites(query.incarnation, query.number, b"" if is_writing else digest)

    def peer_handlers(self) -> dict[int, PeerHandler]:
        """Return the handler of each kind of message."""
        return {
            messages.KIND_WRITES_QUERY: decoding_handler(messages.WritesQuery, self.on_query),
            messages.KIND_LAST_WRITES: decoding_handler(messages.LastWrites, self.on_answer),
        }

    def on_query(self, peer: int, number: int, query: messages.WritesQuery) -> None:
        """Answer a peer."""
        self.context.send(peer, 0, messages.KIND_LAST_WRITES, messages.encode(self._answer_to(query)))

    def on_answer(self, peer: int, number: int, answer: messages.LastWrites) -> None:
        """Record a node's answer."""
        query = self._queries.get(answer.number)
        if query is None or answer.incarnation != self.context.incarnation or peer not in query.nodes:
            return
        query.digests[peer] = answer.digest
        if len(query.digests) == len(query.nodes):
            del self._queries[answer.number]
            is_known = all(query.digests.values())
            query.done(digest_of(sorted(query.digests.items())).hex() if is_known else None)
