"""The migration source for a leaderless group. No replica knows all keys, so the worker asks every replica.

From the first request on, each replica tracks the keys written to it, and returns them in pages along with a
scan of its existing keys. The worker reads each key at the strongest consistency level. The copy is complete
once the group is frozen, and each replica has finished its pending operations and returned all its keys.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.options import majority_settles
from comity.node.control.migration.log_source import Leaving, Source
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.router import KeyRouter
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import DirtyKeysRequest, DirtyKeysResponse
from comity.replica import EVENTUAL, NEVER, Answered, KeyOperation, Outcome
from comity.store.commands.migration import decode_give_reply
from comity.store.keyed_store import CLIENT

TOLD_AT_ONCE = 1000
TOLD_BYTES = 4 << 20
ASK_AGAIN_NS = 60 * MILLISECOND_NS
SILENT_NS = 300 * MILLISECOND_NS
REMEMBERED = 30_000
WAITING = 10_000
"""No more pages are requested while this many keys are waiting to be read."""


class DirtyKeyFeed:
    """One replica's paged feed of existing and newly written keys, for a migration worker."""

    def __init__(self, served: KeyedReplica, move: int) -> None:
        self.served = served
        self.move = move
        self.said = DirtyKeysResponse(move, 0, [], more=True)
        """The last response, which is sent again if the request is retransmitted."""
        self.changed = served.machine.track_writes()
        self._position: int | None = 0
        self._rewound = False

    def tell(self, number: int, since: int, rewound: bool = False) -> DirtyKeysResponse:
        """Return the page with sequence number `number`: dirty keys first, then the next keys of the full
        scan.
        """
        if number == self.said.number:
            return self.said
        if rewound and not self._rewound:
            self._rewound, self._position = True, 0
        served, context = self.served, self.served.context
        keys = list(islice(self.changed, TOLD_AT_ONCE))
        changed = len(keys)
        for key in keys:
            del self.changed[key]
        if self._position is not None and len(keys) < TOLD_AT_ONCE:
            keys += self._walk()
        over = served.idle and context.version >= since and not served.core.status().get("hints")
        more = bool(self.changed) or self._position is not None
        self.said = DirtyKeysResponse(self.move, number, keys, more, over and not more, changed=changed)
        return self.said

    def _walk(self) -> list[bytes]:
        keys: list[bytes] = []
        last, size = -1, 0
        for place, name, _ in self.served.machine.peek_walk(self._position or 0):
            if (len(keys) >= TOLD_AT_ONCE or size >= TOLD_BYTES) and place != last:
                self._position = place
                return keys
            last = place
            if name[:1] == CLIENT:
                keys.append(name[1:])
                size += len(name)
        self._position = None
        return keys


@dataclass(eq=False)
class DirtyKeyFeeds:
    """The dirty-key feeds of this node's leaderless replicas that are migration sources."""

    context: NodeContext
    directory: KeyRouter
    _givers: dict[int, DirtyKeyFeed] = field(default_factory=dict)
    """The feeds, by the ID of their source group."""
    _leaving: set[int] = field(default_factory=set)
    """The IDs of the source groups of all migrations."""

    def adopt(self, catalogue: Catalogue) -> None:
        """Close the feeds of groups that are no longer migration sources."""
        self._leaving = {source for move in catalogue.migrations.values() for source in move.sources}
        for number in [number for number in self._givers if number not in self._leaving]:
            self._givers.pop(number).served.machine.stop_tracking_writes()

    def on_asked(self, peer: int, number: int, request: DirtyKeysRequest) -> None:
        """Handle a remote migration worker's request for a page of keys."""
        self.ask(number, request, partial(self._answer, peer, number))

    def _answer(self, peer: int, number: int, told: DirtyKeysResponse) -> None:
        self.context.send(peer, number, messages.KIND_LEAVING_TOLD, messages.encode(told))

    def ask(self, number: int, asked: DirtyKeysRequest, then: Callable[[DirtyKeysResponse], None]) -> None:
        """Pass the requested page of keys of a source group to `on_page`, opening the feed on the first
        request.
        """
        served = self.directory.replicas.get(number)
        if not isinstance(served, KeyedReplica) or number not in self._leaving:
            return  # This node may not know of the migration yet. The worker will retry.
        giver = self._givers.get(number)
        if giver is None or giver.served is not served or giver.move != asked.move:
            if asked.number != 1:
                then(DirtyKeysResponse(asked.move, asked.number, [], more=True, lost=True))
                return
            giver = self._givers[number] = DirtyKeyFeed(served, asked.move)
        told = giver.tell(asked.number, asked.since, asked.rewound)
        if served.protocol.semantics != "lattice" or not (told.over or told.keys or told.number == 1):
            then(told)
            return
        # With CRDTs, the worker must have received this replica's writes before it reads these keys. A
        # session token from a local read ensures that.

        def answered(outcome: Outcome) -> None:
            token = outcome.token if isinstance(outcome, Answered) else b""
            then(msgspec.structs.replace(told, token=token))

        payload = served.semantics.payload(2, [[b"EXISTS", b""]], b"")
        served.execute_internal(
            KeyOperation(key=b"", payload=payload, writes=False, level=EVENTUAL), answered
        )


class SourceReplica(msgspec.Struct, eq=False):
    """The worker's paging state for one replica of the source group."""

    number: int = 0
    """The sequence number of the last request."""
    heard: int = 0
    """The sequence number of the last response."""
    first_ns: int = 0
    """When the last request was first sent."""
    asked_ns: int = 0
    since: int = NEVER
    """The freeze version sent in the last request, see `KeyedSource.freeze_version`."""
    more: bool = True
    over: bool = False


class RegisterSource(Source):
    """A migration source that collects keys from all replicas of a leaderless group."""

    served: KeyedReplica

    def __init__(
        self,
        served: KeyedReplica,
        prefix: bytes,
        move: int,
        givers: DirtyKeyFeeds,
        on_ready: Callable[[int], None],
        *,
        patient: bool = True,
    ) -> None:
        super().__init__(served, prefix, on_ready)
        self.patient = patient
        """Whether to wait for unresponsive replicas that may hold the only copy of a write."""
        self.context = served.context
        self.move = move
        self.givers = givers
        self.holders: dict[int, SourceReplica] = {}
        self.token = b""
        self.since = NEVER
        """The catalogue version that froze the source; NEVER while it is not frozen."""
        self.absent: Sequence[int] = ()
        self._keys: dict[bytes, None] = {}
        self._met: OrderedDict[bytes, None] = OrderedDict()
        """The keys most recently seen in the replicas' full scans, used to skip duplicates from other
        replicas.
        """
        self._reading: dict[bytes, bool] = {}
        """The keys being read, each with whether to read it again. Concurrent reads could finish out of
        order.
        """
        self._read: Leaving = []
        self._learned = 0
        self._rewound = False
        self._ask()

    # -- listing keys

    def _ask(self, *, everybody: bool = False) -> None:
        """Request the next page from replicas that have more keys, and retransmit unanswered requests."""
        now_ns, nodes = self.context.now_ns, self.served.core.current.nodes
        for node in nodes:
            holder = self.holders.setdefault(node, SourceReplica())
            if holder.heard == holder.number:
                if not (everybody or holder.more):
                    continue
                holder.number += 1
                holder.first_ns, holder.since = now_ns, self.since
            elif now_ns - holder.asked_ns < ASK_AGAIN_NS:
                continue
            holder.asked_ns = now_ns
            asked = DirtyKeysRequest(self.move, holder.number, holder.since, self._rewound)
            if node == self.context.node:
                self.givers.ask(self.served.number, asked, partial(self.told, node))
            else:
                body = messages.encode(asked)
                self.context.send(node, self.served.number, messages.KIND_LEAVING_ASKED, body)

    def told(self, node: int, told: DirtyKeysResponse) -> None:
        """Queue the keys in a replica's response for reading, ignoring stale and duplicate responses."""
        holder = self.holders.get(node)
        if holder is None or told.move != self.move or told.number != holder.number or told.lost:
            if holder is not None and told.lost:
                self.trouble = f"node {node} lost track of the keys written during the migration"
            return
        if holder.heard == told.number:
            return
        holder.heard, holder.more, holder.over = told.number, told.more, told.over
        met = [key for key in told.keys[told.changed :] if key not in self._met]
        self._met.update(dict.fromkeys(met))
        while len(self._met) > REMEMBERED:
            self._met.popitem(last=False)
        self._keys.update(dict.fromkeys(told.keys[: told.changed] + met))
        self._learned += told.changed + len(met)
        if told.keys or self.since < NEVER:
            self.on_ready(0 if told.keys else MILLISECOND_NS)
        if told.token:
            self.token = self.served.join_tokens(self.token, told.token)

    def _needed(self) -> list[SourceReplica]:
        """Return the replicas whose responses are required.

        Before the freeze, slow replicas are skipped if the migration is forced, or if a responsive majority
        has every acknowledged write.
        """
        nodes = self.served.core.current.nodes
        holders = [
            self.holders.setdefault(node, SourceReplica()) for node in nodes if node not in self.absent
        ]
        if self.since == NEVER and (majority_settles(self.served.protocol) or not self.patient):
            late_ns = self.context.now_ns - SILENT_NS
            here = [
                holder for holder in holders if holder.heard == holder.number or holder.first_ns > late_ns
            ]
            return here if 2 * len(here) > len(nodes) or not self.patient else holders
        return holders

    # -- reading

    def next(self, most: int) -> Leaving:
        """Start reading queued keys, and return up to `limit` keys whose reads have completed."""
        if self.served.protocol.semantics == "lattice" and not all(holder.heard for holder in self._needed()):
            self._ask()  # A key reported by one replica may have a newer value at another.
            return []
        unheard = any(holder.more or holder.heard < holder.number for holder in self._needed())
        if unheard and len(self._keys) < WAITING:
            self._ask()
        for _ in range(min(most - len(self._reading), len(self._keys))):
            self._ask_for(self._keys.popitem()[0])
        found, self._read = self._read[:most], self._read[most:]
        self.brought += len(found)
        return found

    def _ask_for(self, key: bytes) -> None:
        self._reading[key] = key in self._reading
        if self._reading[key]:
            return
        served = self.served
        level = served.guarantees.levels[0]
        # If read and write quorums need not overlap, read from all replicas.
        quorum = (
            served.guarantees.replication_factor
            if level == EVENTUAL and served.protocol.semantics != "lattice"
            else 0
        )
        served.export_key(key, partial(self._answered, key), self.token, quorum)

    def _answered(self, key: bytes, outcome: Outcome) -> None:
        if self._reading.pop(key):
            self._keys[key] = None
        self.on_ready(0)
        if not isinstance(outcome, Answered):
            self._keys[key] = None
        elif outcome.reply[:1] == b"$":
            self._read.append((key, decode_give_reply(outcome.reply)))
        else:
            self.trouble = outcome.reply[1:].strip().decode("utf-8", "replace")

    def again(self, keys: list[bytes]) -> None:
        """Queue these keys to be read and copied again."""
        self._keys.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """Restart the full scan on every replica."""
        self._rewound = True
        self._met.clear()
        self._ask(everybody=True)

    @property
    def rests(self) -> bool:
        """Whether all required replicas have returned their last page, and every key has been handed out."""
        heard = all(holder.heard == holder.number and not holder.more for holder in self._needed())
        return heard and not (self._keys or self._reading or self._read)

    def look(self) -> int:
        """Poll the replicas for new writes, and return the number of keys reported since the
        previous call.
        """
        learned, self._learned = self._learned, 0
        # A replica that was idle under an earlier, cancelled freeze must confirm the current one.
        self.sealed = self.since < NEVER and all(
            holder.over and holder.since == self.since for holder in self._needed()
        )
        if not self.sealed or learned:
            self._ask(everybody=True)
        return learned

    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Start polling for the replicas to finish pending operations. The routers already hold back new
        ones.
        """
        if self.since != since:
            self.since, self.absent = since, absent
            self.look()

    def open(self) -> None:
        """Cancel the freeze."""
        super().open()
        self.since = NEVER
