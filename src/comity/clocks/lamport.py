"""Lamport's logical clock and the total order it defines.

Leslie Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System", CACM 1978.
"""

import msgspec

from comity.clocks.fields import whole_number


class LamportTime(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The Lamport timestamp of an event at `node`. The counter is 0 before the node's first event.

    Timestamps are totally ordered by counter, then node. If event a happened before event b, then time(a) <
    time(b) (the clock condition); the converse does not hold.
    """

    counter: int
    node: int

    def __post_init__(self) -> None:
        if whole_number("a Lamport counter", self.counter) < 0:
            raise ValueError(f"a Lamport counter must be 0 or more, not {self.counter}")

    def tick(self) -> LamportTime:
        """Return the timestamp of this node's next local or send event (rule IR1)."""
        return LamportTime(self.counter + 1, self.node)

    def receive(self, sent: LamportTime) -> LamportTime:
        """Return the timestamp for receiving a message with the timestamp `sent` (rule IR2)."""
        if not isinstance(sent, LamportTime):
            raise TypeError(f"sent must be a LamportTime(counter, node), not {sent!r}")
        return LamportTime(max(self.counter, sent.counter) + 1, self.node)
