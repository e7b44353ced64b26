"""The migration source for a leaderless group. No replica knows all keys, so the worker asks every replica.

From the first request on, each replica tracks the keys written to it, and returns them in pages along with a
scan of its existing keys. The worker reads each key at the strongest consistency level. The copy is complete
once the group is frozen, and each replica has finished its pending operations and returned all its keys.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.options import majority_settles
from comity.node.control.migration.log_source import OUTRUN_KEYS, KeyCopies, MigrationSource
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.core import DirtyKeysRequest, DirtyKeysResponse
from comity.replica import EVENTUAL, NEVER, Answered, KeyOperation, Outcome
from comity.replica.walks import PAUSE
from comity.store.commands.migration import decode_give_reply
from comity.store.leaderless.keyed_store import CLIENT
from comity.units import MILLISECOND_NS

MAX_PAGE_KEYS = 1000
MAX_PAGE_BYTES = 4 << 20
RETRANSMIT_NS = 60 * MILLISECOND_NS
RESPONSE_TIMEOUT_NS = 300 * MILLISECOND_NS
"""Before the freeze, a replica that has not answered for this long may be skipped, see
`_required_replicas`.
"""
MAX_SEEN_KEYS = 30_000
"""The number of scanned keys that are remembered, to skip their duplicates from other replicas."""
MAX_QUEUED_KEYS = 10_000
"""No more pages are requested while this many keys are waiting to be read."""


class DirtyKeyFeed:
    """Lists the keys of one local replica for a migration worker, page by page: all existing keys, and every
    key written since the listing began.
    """

    def __init__(self, group: KeyedReplica, migration_id: int) -> None:
        self.group = group
        self.migration_id = migration_id
        self.last_response = DirtyKeysResponse(migration_id, 0, [], more=True)
        """The last response, which is sent again if the request is retransmitted."""
        self.dirty_keys = group.machine.track_writes()
        self._scan_position: int | None = 0
        self._scan_restarted = False

    def page(self, number: int, since: int, rewound: bool = False) -> DirtyKeysResponse:
        """Return the page with sequence number `number`: keys written since the last page first, then the
        next keys of the full scan.

        `since` is the catalogue version that froze the source. `rewound` restarts the scan, once.
        """
        if number <= self.last_response.number:  # The worker would discard new keys under an old number.
            return self.last_response
        if rewound and not self._scan_restarted:
            self._scan_restarted, self._scan_position = True, 0
        group, context = self.group, self.group.context
        keys = self.dirty_keys.take(MAX_PAGE_KEYS)
        changed = len(keys)
        if self._scan_position is not None and len(keys) < MAX_PAGE_KEYS:
            keys += self._scan()
        status = group.core.status()
        may_have_hints = status.get("hints") or status.get("searching_for_hints")
        has_unlisted_keys = may_have_hints or group.core.has_unmerged_keys
        quiesced = group.idle and context.catalogue_version >= since and not has_unlisted_keys
        more = bool(self.dirty_keys) or self._scan_position is not None
        self.last_response = DirtyKeysResponse(
            self.migration_id, number, keys, more, quiesced and not more, changed=changed
        )
        return self.last_response

    def _scan(self) -> list[bytes]:
        keys: list[bytes] = []
        last, size = -1, 0
        for position, name, _ in self.group.machine.peek_with_pauses(self._scan_position or 0):
            if (name == PAUSE or len(keys) >= MAX_PAGE_KEYS or size >= MAX_PAGE_BYTES) and position != last:
                self._scan_position = position
                return keys
            last = position
            if name[:1] == CLIENT:
                keys.append(name[1:])
                size += len(name)
        self._scan_position = None
        return keys


@dataclass(eq=False)
class DirtyKeyFeeds:
    """The key listings (`DirtyKeyFeed`) that this node's leaderless replicas provide to migration workers,
    one per source group.
    """

    context: NodeContext
    router: KeyRouter
    is_catalogue_synced: Callable[[], bool]
    """Returns False while a restart could undo a freeze, and let the source accept writes again."""
    _feeds: dict[int, DirtyKeyFeed] = field(default_factory=dict)
    """The feeds, by the ID of their source group."""
    _sources: set[int] = field(default_factory=set)
    """The IDs of the source groups of all migrations."""

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Close the feeds of groups that are no longer migration sources."""
        self._sources = {
            source for migration_id in catalogue.migrations.values() for source in migration_id.sources
        }
        for number in [number for number in self._feeds if number not in self._sources]:
            self._feeds.pop(number).group.machine.stop_tracking_writes()

    def on_request(self, peer: int, number: int, request: DirtyKeysRequest) -> None:
        """Handle a remote migration worker's request for a page of keys."""
        self.fetch_page(number, request, partial(self._send_response, peer, number))

    def _send_response(self, peer: int, number: int, response: DirtyKeysResponse) -> None:
        self.context.send(peer, number, messages.KIND_DIRTY_KEYS_RESPONSE, messages.encode(response))

    def fetch_page(
        self, number: int, request: DirtyKeysRequest, on_page: Callable[[DirtyKeysResponse], None]
    ) -> None:
        """Pass the requested page of keys of a source group to `on_page`, opening the feed on the first
        request.
        """
        group = self.router.replicas.get(number)
        if not isinstance(group, KeyedReplica) or number not in self._sources:
            return  # This node may not know of the migration yet. The worker will retry.
        feed = self._feeds.get(number)
        if feed is None or feed.group is not group or feed.migration_id != request.move:
            feed = None
            if request.number == 1:
                feed = self._feeds[number] = DirtyKeyFeed(group, request.move)
        if feed is None or feed.dirty_keys.overflowed:
            on_page(DirtyKeysResponse(request.move, request.number, [], more=True, lost=True))
            return
        since = request.since if self.is_catalogue_synced() else NEVER
        response = feed.page(request.number, since, request.rewound)
        if group.protocol.semantics != "lattice" or not (
            response.over or response.keys or response.number == 1
        ):
            on_page(response)
            return
        # With CRDTs, the worker must have received this replica's writes before it reads these keys. A
        # session token from a local read ensures that.

        def on_read(outcome: Outcome) -> None:
            token = outcome.token if isinstance(outcome, Answered) else b""
            on_page(msgspec.structs.replace(response, token=token))

        payload = group.semantics.payload(2, [[b"EXISTS", b""]], b"")
        group.execute_internal(KeyOperation(key=b"", payload=payload, writes=False, level=EVENTUAL), on_read)


class SourceReplica(msgspec.Struct, eq=False):
    """The worker's paging state for one replica of the source group."""

    request_number: int = 0
    """The sequence number of the last request."""
    response_number: int = 0
    """The sequence number of the last response."""
    first_sent_ns: int = 0
    """When the last request was first sent."""
    last_sent_ns: int = 0
    freeze_version: int = NEVER
    """The catalogue version that froze the source, as sent in the last request; NEVER if it was not
    frozen.
    """
    has_more: bool = True
    """Whether the replica's last response said that it has more keys to list."""
    is_final: bool = False
    """Whether the replica has reported that it has seen the freeze, has no operation pending, and has listed
    all its keys.
    """


class KeyedSource(MigrationSource):
    """A migration source that collects keys from all replicas of a leaderless group."""

    group: KeyedReplica

    def __init__(
        self,
        group: KeyedReplica,
        prefix: bytes,
        migration_id: int,
        feeds: DirtyKeyFeeds,
        on_ready: Callable[[int], None],
        *,
        wait_for_all: bool = True,
    ) -> None:
        super().__init__(group, prefix, on_ready)
        self.wait_for_all = wait_for_all
        """Whether to wait for unresponsive replicas that may hold the only copy of a write."""
        self.context = group.context
        self.migration_id = migration_id
        self.feeds = feeds
        self.replicas: dict[int, SourceReplica] = {}
        self.session_token = b""
        """The merged session tokens from the replicas' pages. With CRDTs, reads use it to see those replicas'
        writes.
        """
        self.freeze_version = NEVER
        """The catalogue version that froze the source; NEVER while it is not frozen."""
        self.absent_nodes: Sequence[int] = ()
        """The nodes that were unreachable when the source was frozen, and whose replicas are not
        waited for.
        """
        self._keys_to_read: dict[bytes, None] = {}
        self._recently_scanned_keys: OrderedDict[bytes, None] = OrderedDict()
        """The keys most recently seen in the replicas' full scans, used to skip duplicates from other
        replicas.
        """
        self._reads_in_flight: dict[bytes, bool] = {}
        """The keys being read from the source, each with whether it must be read again afterwards. A key is
        never read twice concurrently, because the reads could finish out of order.
        """
        self._ready_copies: KeyCopies = []
        self._changed_key_count = 0
        self._excess_changes = 0
        """How many more changed keys than scanned keys the replicas have listed."""
        self._scan_restarted = False
        self._request_pages()

    @property
    def is_outrun(self) -> bool:
        return self._excess_changes > OUTRUN_KEYS

    # -- listing keys

    def _request_pages(self, *, from_all: bool = False) -> None:
        """Request the next page from replicas that have more keys, or with `from_all` from every replica, and
        retransmit unanswered requests.
        """
        now_ns, nodes = self.context.now_ns, self.group.core.current.nodes
        for node in nodes:
            replica = self.replicas.setdefault(node, SourceReplica())
            if replica.response_number == replica.request_number:
                if not (from_all or replica.has_more):
                    continue
                replica.request_number += 1
                replica.first_sent_ns, replica.freeze_version = now_ns, self.freeze_version
            elif now_ns - replica.last_sent_ns < RETRANSMIT_NS:
                continue
            replica.last_sent_ns = now_ns
            request = DirtyKeysRequest(
                self.migration_id, replica.request_number, replica.freeze_version, self._scan_restarted
            )
            if node == self.context.node:
                self.feeds.fetch_page(self.group.number, request, partial(self.on_page, node))
            else:
                body = messages.encode(request)
                self.context.send(node, self.group.number, messages.KIND_DIRTY_KEYS_REQUEST, body)

    def on_page(self, node: int, response: DirtyKeysResponse) -> None:
        """Queue the keys in a replica's response for reading, ignoring stale and duplicate responses."""
        replica = self.replicas.get(node)
        if (
            replica is None
            or response.move != self.migration_id
            or response.number != replica.request_number
            or response.lost
        ):
            if replica is not None and response.lost:
                self.error = f"node {node} lost track of the keys written during the migration"
            return
        if replica.response_number == response.number:
            return
        replica.response_number, replica.has_more, replica.is_final = (
            response.number,
            response.more,
            response.over,
        )
        if response.number == 1:
            # This replica has tracked no write until now, so an earlier read may have missed one.
            self._recently_scanned_keys.clear()
        unseen = [key for key in response.keys[response.changed :] if key not in self._recently_scanned_keys]
        self._recently_scanned_keys.update(dict.fromkeys(unseen))
        while len(self._recently_scanned_keys) > MAX_SEEN_KEYS:
            self._recently_scanned_keys.popitem(last=False)
        self._keys_to_read.update(dict.fromkeys(response.keys[: response.changed] + unseen))
        self._changed_key_count += response.changed + len(unseen)
        self._excess_changes = max(0, self._excess_changes + 2 * response.changed - len(response.keys))
        if response.keys or self.freeze_version < NEVER:
            self.on_ready(0 if response.keys else MILLISECOND_NS)
        if response.token:
            self.session_token = self.group.join_tokens(self.session_token, response.token)

    def _required_replicas(self) -> list[SourceReplica]:
        """Return the replicas whose responses are required.

        Before the freeze, slow replicas are skipped if the migration is forced, or if a responsive majority
        has every acknowledged write.
        """
        nodes = self.group.core.current.nodes
        replicas = [
            self.replicas.setdefault(node, SourceReplica()) for node in nodes if node not in self.absent_nodes
        ]
        if self.freeze_version == NEVER and (majority_settles(self.group.protocol) or not self.wait_for_all):
            late_ns = self.context.now_ns - RESPONSE_TIMEOUT_NS
            responsive = [
                replica
                for replica in replicas
                if replica.response_number == replica.request_number or replica.first_sent_ns > late_ns
            ]
            return responsive if 2 * len(responsive) > len(nodes) or not self.wait_for_all else replicas
        return replicas

    # -- reading

    def next_batch(self, limit: int) -> KeyCopies:
        """Start reading queued keys, and return up to `limit` keys whose reads have completed."""
        if self.group.protocol.semantics == "lattice" and not all(
            replica.response_number for replica in self._required_replicas()
        ):
            self._request_pages()  # A key reported by one replica may have a newer value at another.
            return []
        if self._reads_in_flight and self._reads_all_replicas and not self.wait_for_all:
            self._fail_if_replica_is_lost()
        incomplete = any(
            replica.has_more or replica.response_number < replica.request_number
            for replica in self._required_replicas()
        )
        if incomplete and len(self._keys_to_read) < MAX_QUEUED_KEYS:
            self._request_pages()
        for _ in range(min(limit - len(self._reads_in_flight), len(self._keys_to_read))):
            self._read_key(self._keys_to_read.popitem()[0])
        found, self._ready_copies = self._ready_copies[:limit], self._ready_copies[limit:]
        self.keys_copied += len(found)
        return found

    @property
    def _reads_all_replicas(self) -> bool:
        """Whether a key is read from all its replicas, because read and write quorums need not overlap."""
        return self.group.guarantees.levels[0] == EVENTUAL and self.group.protocol.semantics != "lattice"

    def _read_key(self, key: bytes) -> None:
        self._reads_in_flight[key] = key in self._reads_in_flight
        if self._reads_in_flight[key]:
            return
        group = self.group
        quorum = group.guarantees.replication_factor if self._reads_all_replicas else 0
        skipped: tuple[int, ...] = ()
        if not self.wait_for_all:  # If one of these answers later, all its keys are read again.
            skipped = tuple(node for node, replica in self.replicas.items() if not replica.response_number)
        on_read = partial(self._on_read, key)
        group.export_key(key, on_read, self.session_token, quorum, self.wait_for_all, skipped)

    def _on_read(self, key: bytes, outcome: Outcome) -> None:
        if self._reads_in_flight.pop(key):
            self._keys_to_read[key] = None
        self.on_ready(0)
        if not isinstance(outcome, Answered):
            self._keys_to_read[key] = None
        elif outcome.reply[:1] == b"$":
            self._ready_copies.append((key, decode_give_reply(outcome.reply)))
        else:
            self.error = outcome.reply[1:].strip().decode("utf-8", "replace")

    def _fail_if_replica_is_lost(self) -> None:
        """Restart a forced migration if a replica has gone since it answered. Reads cannot simply skip it,
        because it might return, and would not list the same keys again.
        """
        context = self.context
        for node, replica in self.replicas.items():
            if replica.response_number and node != context.node and node not in context.connected_peers:
                self.error = f"node {node} became unreachable during the migration"

    def requeue(self, keys: list[bytes]) -> None:
        """Queue these keys to be read and copied again."""
        self._keys_to_read.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """Ask every replica to restart its scan of all keys."""
        self._scan_restarted = True
        self._recently_scanned_keys.clear()
        self._request_pages(from_all=True)

    @property
    def is_drained(self) -> bool:
        """Whether all required replicas have returned their last page, and every listed key has been read and
        passed to the worker.
        """
        heard = all(
            replica.response_number == replica.request_number and not replica.has_more
            for replica in self._required_replicas()
        )
        return heard and not (self._keys_to_read or self._reads_in_flight or self._ready_copies)

    def collect_changes(self) -> int:
        """Poll the replicas for new writes, and return the number of keys reported since the
        previous call.
        """
        new_keys, self._changed_key_count = self._changed_key_count, 0
        # A replica that was idle under an earlier, cancelled freeze must confirm the current one.
        self.frozen = self.freeze_version < NEVER and all(
            replica.is_final and replica.freeze_version == self.freeze_version
            for replica in self._required_replicas()
        )
        if not self.frozen or new_keys:
            self._request_pages(from_all=True)
        return new_keys

    def freeze(self, since: int, absent: Sequence[int]) -> None:
        """Start polling the replicas until they have finished their pending operations. Every node that has
        seen the freeze already holds back new commands.
        """
        if self.freeze_version != since:
            self.freeze_version, self.absent_nodes = since, absent
            self.collect_changes()

    def unfreeze(self) -> None:
        """Cancel the freeze."""
        super().unfreeze()
        self.freeze_version = NEVER
