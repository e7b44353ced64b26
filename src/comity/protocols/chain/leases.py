"""Heartbeats, and the promises they carry: how a replica knows that its view is still in force.

Every replica sends a numbered heartbeat to everyone of its view, and in it echoes the number it last heard
of each of them. An echo is a promise: "when I heard that heartbeat I was in this epoch, and for
`lease_wait_ns` from then on, by my clock, nothing that leaves you out is committed through me". The one who
is promised counts `lease_ns` from when it *sent* that heartbeat, by its own clock. It holds the lease while
the promises of all the others of the chain last, and of those joining nodes that count.

A replica that adopts a view that leaves somebody out passes nothing on, and commits nothing, until its
promises to him have run out (`fence_ns`). README.md has the proof.
"""

from __future__ import annotations

from collections import deque

from comity.protocols.chain.messages import Echo, Heartbeat
from comity.protocols.chain.options import LEASE, ChainOptions
from comity.protocols.chain.position import Chain
from comity.replica import NEVER, CoreContext, NodeId, View
from comity.replica.logged import LONG_AGO_NS, DurableLog, next_on_grid

LIFE_SHIFT = 32
"""A heartbeat's number is the sender's life in the upper bits and a counter in the lower ones, so that no
echo of an earlier life is taken for one of this."""
LIFE_BITS = (1 << 30) - 1
REMEMBERED = 256
"""So many of one's own heartbeats can still be recognised in an echo."""


class Leases:
    """Promises given and held."""

    def __init__(
        self, context: CoreContext, options: ChainOptions, chain: Chain, log: DurableLog, fresh: bool
    ) -> None:
        self.options = options
        self.chain = chain
        self.log = log
        self.fresh = fresh
        """Whether this replica has no earlier life that could have promised anything."""
        self.due_ns = NEVER
        """When the next heartbeat is due."""
        self.number = (context.stream("chain.heartbeats").word() & LIFE_BITS) << LIFE_SHIFT
        """Of the last heartbeat sent."""
        self.sent: deque[tuple[int, int]] = deque(maxlen=REMEMBERED)
        """(number, when) of those sent in this epoch."""
        self.heard: dict[NodeId, int] = {}
        """In this epoch: the number of the last heartbeat of each."""
        self.promised_ns: dict[NodeId, int] = {}
        """When each was last heard, in any epoch of this life: from then on my promise to it counts."""
        self.granted_ns: dict[NodeId, int] = {}
        """In this epoch: when I sent the last heartbeat that each has echoed."""
        self.until_ns = LONG_AGO_NS
        """When the lease of this replica ends."""
        self.fence_ns = self.fence_seen_ns = LONG_AGO_NS
        """Until the former nothing is passed on or committed here; the latter is the fence whose passing was
        acted upon."""

    # -- heartbeats

    def begin_epoch(self) -> None:
        """Promises are about an epoch: none of the last one counts in this."""
        self.heard.clear()
        self.granted_ns.clear()
        self.sent.clear()
        self.renew()

    def beat(self, now_ns: int) -> None:
        """One heartbeat, the same object for everyone."""
        chain, heard = self.chain, self.heard
        self.due_ns = next_on_grid(now_ns, self.options.heartbeat_ns)
        self.number += 1
        self.sent.append((self.number, now_ns))
        echoes = [Echo(node, heard[node]) for node in sorted(heard)]
        message = Heartbeat(
            chain.epoch, self.number, self.log.commit, self.log.matched, chain.counted, echoes
        )
        for node in chain.place.others:
            chain.disk.send(node, message)

    def hear(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Another is in this epoch, and promises."""
        known = self.heard.get(sender, -1)
        if known >> LIFE_SHIFT != message.number >> LIFE_SHIFT or known < message.number:
            self.heard[sender] = message.number
            self.promised_ns[sender] = now_ns
        self.take_promise(sender, message)

    def take_promise(self, sender: NodeId, message: Heartbeat) -> None:
        """The sender heard a heartbeat of mine: its promise counts from when I sent that."""
        for echo in message.echoes:
            if echo.node == self.chain.node:
                position = echo.number - self.sent[0][0] if self.sent else -1
                if 0 <= position < len(self.sent):
                    sent_ns = self.sent[position][1]
                    self.granted_ns[sender] = max(self.granted_ns.get(sender, LONG_AGO_NS), sent_ns)
        self.renew()

    # -- holding

    def renew(self) -> None:
        """Until when all the promises last."""
        granted = self.granted_ns
        if not self.chain.place.in_chain:
            self.until_ns = LONG_AGO_NS
            return
        oldest_ns = min((granted.get(node, LONG_AGO_NS) for node in self.chain.grantors()), default=NEVER)
        self.until_ns = NEVER if oldest_ns == NEVER else oldest_ns + self.options.lease_ns

    def held(self, now_ns: int) -> bool:
        """Whether no later view that leaves this node out can have committed anything yet."""
        return self.options.reads == LEASE and self.chain.place.in_chain and now_ns < self.until_ns

    # -- giving

    def wait_ns(self) -> int:
        """How long a promise binds the replica that gave it."""
        return self.options.lease_wait_ns

    def fence_for(self, now_ns: int, view: View) -> int:
        """When the leases of all whom this view leaves out have surely run out; called before it is
        adopted. Promises to those who stay need not be waited for: nothing is committed without them."""
        wait_ns = self.wait_ns()
        if not wait_ns or self.chain.node not in view.nodes:
            return LONG_AGO_NS
        if not self.knows_promises(view):
            return now_ns + wait_ns
        promised = self.promised_ns
        left_out = [promised[node] for node in sorted(promised) if node not in view.nodes]
        return max(left_out, default=LONG_AGO_NS) + wait_ns

    def knows_promises(self, view: View) -> bool:
        """Whether every promise that may bind was given by this node, or by somebody of whom it heard after
        that. Otherwise others gave some of which nothing is known here, all of them before now."""
        chain = self.chain
        first = self.fresh and view.epoch == 1
        return first or chain.node in chain.view.nodes or chain.node in chain.counted

    def fence_of_start(self, now_ns: int) -> int:
        """What an earlier life promised is not known: it may have been just now."""
        wait_ns = self.wait_ns()
        return LONG_AGO_NS if self.fresh or not wait_ns else now_ns + wait_ns

    def fenced(self, now_ns: int) -> bool:
        """Whether somebody who was left out may still hold a lease."""
        return now_ns < self.fence_ns

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if (self.due_ns != NEVER) != bool(self.chain.place.others):
            return "heartbeats are due to nobody, or not due to somebody"
        if self.until_ns != NEVER and any(
            self.granted_ns.get(node, self.until_ns) + self.options.lease_ns < self.until_ns
            for node in self.chain.grantors()
        ):
            return "its lease outlasts a promise"
        return ""
