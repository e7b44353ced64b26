"""A subscriber gets every message once and in order, until its connection ends."""

from itertools import count, product
from typing import ClassVar

from tests.simulation.one_server.clients import FORMS, Call, Judge, spread

COUNTERS = spread("published", 3)
CHANNEL = "news"


class Messages(Judge):
    name = "messages"
    NEEDS: ClassVar = {"published": 25, "subscribed nodes": 3}

    def setup(self):
        return [f"SET {key} 0" for key in COUNTERS]

    def clients(self):
        self._numbers = count()
        self._published, self._subscriptions, self._predecessors = {}, [], {}
        for node in self.nodes:
            command = self.stream.pick((f"SUBSCRIBE {CHANNEL}", f"PSUBSCRIBE {CHANNEL}*"))
            yield self.subscriber(node, command, self._subscriptions)
        yield from (self._publisher(), self._publisher())

    def _publisher(self):
        """Use a pool of connections to all nodes, as behind a load balancer."""
        pool = [self.connect(node) for node in self.nodes]
        while not self.is_ending:
            yield self.beat()
            for _ in range(self.stream.between(1, 3)):
                calls = [self._call() for _ in range(self.stream.pick((1, 1, 2)))]
                self._predecessors[calls[-1]] = calls[:-1]
                yield self.stream.pick(pool), *calls
                self.evidence["published"] += sum(each.is_ok for each in calls)
            self.evidence["subscribed nodes"] = len(
                {each.node for each in self._subscriptions if each.arrivals}
            )

    def _call(self):
        text, form = str(next(self._numbers)), self.stream.pick(("plain", "plain", *FORMS))
        keys = () if form == "plain" else self.stream.shuffled(COUNTERS)[: self.stream.below(3)]
        call = Call([*(f"INCR {key}" for key in keys), f"PUBLISH {CHANNEL} {text}"], form, keys)
        self._published[text] = call
        return call

    def check(self):
        acknowledged = [call for call in self._published.values() if call.is_ok]
        for subscription in self._subscriptions:
            who = f"a subscriber at node {subscription.node}"
            received = [self._published[text] for _, text in subscription.arrivals]
            for at, call in enumerate(received):
                self.require(call not in received[:at], f"{who} got a message twice", call)
                self.require(call.outcome != "fail", f"{who} got a rejected message", call)
                for other in received[at + 1 :]:
                    self.require(not self._precedes(other, call), f"{who} got the second first", other, call)
            due = [call for call in acknowledged if call.sent_ns > subscription.confirmed_ns]
            missed = [call for call in due if call not in received]
            self.require(not (missed and subscription.connection), f"{who} is connected, but missed", *missed)
            for gap, call in product(missed, received):
                self.require(
                    not self._precedes(gap, call), f"{who} missed the first, and got the second", gap, call
                )

    def _precedes(self, first, second):
        is_in_line = first in self._predecessors.get(second, ())
        return first.is_ok and (first.done_ns < second.sent_ns or is_in_line)
