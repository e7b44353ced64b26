"""Keys that leave a keyspace of registers: no replica knows all of them, so all that hold it are asked.

Each remembers which keys were written there since it was first asked, and tells them bit by bit; the driver
reads them as a client would that wants to know for certain. Once nothing is taken any more, what was under
way is over at each of them, and all it knows is told, the driver has everything.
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
"""While so many keys wait to be read, no holder is asked for more."""


class DirtyKeyFeed:
    """What one holder has to tell the driver of a move."""

    def __init__(self, served: KeyedReplica, move: int) -> None:
        self.served = served
        self.move = move
        self.said = DirtyKeysResponse(move, 0, [], more=True)
        """The last answer: it is given again where it was not heard."""
        self.changed = served.machine.track_writes()
        self._position: int | None = 0
        self._rewound = False

    def tell(self, number: int, since: int, rewound: bool = False) -> DirtyKeysResponse:
        """The next keys, or the same again."""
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
    """What this node has to tell drivers of moves."""

    context: NodeContext
    directory: KeyRouter
    _givers: dict[int, DirtyKeyFeed] = field(default_factory=dict)
    """By the number of the source."""
    _leaving: set[int] = field(default_factory=set)
    """The sources of all moves."""

    def adopt(self, catalogue: Catalogue) -> None:
        """Let go of what no move has use for any more."""
        self._leaving = {source for move in catalogue.migrations.values() for source in move.sources}
        for number in [number for number in self._givers if number not in self._leaving]:
            self._givers.pop(number).served.machine.stop_tracking_writes()

    def on_asked(self, peer: int, number: int, request: DirtyKeysRequest) -> None:
        """A driver wants to know what there is."""
        self.ask(number, request, partial(self._answer, peer, number))

    def _answer(self, peer: int, number: int, told: DirtyKeysResponse) -> None:
        self.context.send(peer, number, messages.KIND_LEAVING_TOLD, messages.encode(told))

    def ask(self, number: int, asked: DirtyKeysRequest, then: Callable[[DirtyKeysResponse], None]) -> None:
        """Tell the next keys of a source."""
        served = self.directory.replicas.get(number)
        if not isinstance(served, KeyedReplica) or number not in self._leaving:
            return  # It is asked again, should this node not have heard of the move yet.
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
        # Of a lattice the driver has to have received what was written here before it reads these keys: the
        # token says it.

        def answered(outcome: Outcome) -> None:
            token = outcome.token if isinstance(outcome, Answered) else b""
            then(msgspec.structs.replace(told, token=token))

        payload = served.semantics.payload(2, [[b"EXISTS", b""]], b"")
        served.execute_internal(
            KeyOperation(key=b"", payload=payload, writes=False, level=EVENTUAL), answered
        )


class SourceReplica(msgspec.Struct, eq=False):
    """A replica that is being asked."""

    number: int = 0
    """Of the last question."""
    heard: int = 0
    """Of the last answer."""
    first_ns: int = 0
    """When it was asked that."""
    asked_ns: int = 0
    since: int = NEVER
    """The seal that it was asked about, see `RegisterSource.since`."""
    more: bool = True
    over: bool = False


class RegisterSource(Source):
    """One replica, which asks all others."""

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
        """Whether it waits for those who may have what nobody else has."""
        self.context = served.context
        self.move = move
        self.givers = givers
        self.holders: dict[int, SourceReplica] = {}
        self.token = b""
        self.since = NEVER
        """The version of the catalogue as of which nothing is taken any more."""
        self.absent: Sequence[int] = ()
        self._keys: dict[bytes, None] = {}
        self._met: OrderedDict[bytes, None] = OrderedDict()
        """The last keys that a holder has come by on its way through all: others come by the same ones."""
        self._reading: dict[bytes, bool] = {}
        """With whether it is to be read again: of two reads at once the older could be answered last."""
        self._read: Leaving = []
        self._learned = 0
        self._rewound = False
        self._ask()

    # -- asking the holders

    def _ask(self, *, everybody: bool = False) -> None:
        """Ask those who have more, and again who has not answered."""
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
        """A holder's answer."""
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
        """Those who have to answer: before it is sealed a majority, where that knows all that counts."""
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
        """Some keys that are left, as they are now."""
        if self.served.protocol.semantics == "lattice" and not all(holder.heard for holder in self._needed()):
            self._ask()  # A key that one has told of may be newer at another.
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
        # Where reads and writes need not meet, all that hold a key are asked.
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
        """These have to be handed out once more."""
        self._keys.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """All have to."""
        self._rewound = True
        self._met.clear()
        self._ask(everybody=True)

    @property
    def rests(self) -> bool:
        """Whether there is nothing to hand out until it looks again."""
        heard = all(holder.heard == holder.number and not holder.more for holder in self._needed())
        return heard and not (self._keys or self._reading or self._read)

    def look(self) -> int:
        """Ask everybody once more; how many keys that has brought since the last time."""
        learned, self._learned = self._learned, 0
        # What was over under a seal that was broken is not under the next.
        self.sealed = self.since < NEVER and all(
            holder.over and holder.since == self.since for holder in self._needed()
        )
        if not self.sealed or learned:
            self._ask(everybody=True)
        return learned

    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Clients wait already: learn when nothing is under way any more."""
        if self.since != since:
            self.since, self.absent = since, absent
            self.look()

    def open(self) -> None:
        """It is not sealed after all."""
        super().open()
        self.since = NEVER
