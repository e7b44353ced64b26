"""All commands take effect in one order, which respects real time and the order of each connection.

Every key holds a number that only grows, so a reply shows the command's place among those of its key. These
places, real time and the connections give a graph, which must have no cycle.
"""

from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from itertools import count, groupby, pairwise, product
from typing import ClassVar

from tests.simulation.one_server.clients import Call, Judge, spread

COUNTERS = spread("counter", 5)
CHANNEL = "pipelines"


class Pipelines(Judge):
    name = "pipelines"
    NEEDS: ClassVar = {"overlapping pipelines": 10}

    def __init__(self, cluster, label):
        super().__init__(cluster, label)
        self._counters = [f"{key}:{label}" for key in COUNTERS]
        self._registers = dict(zip(self.nodes, spread(f"register:{label}", len(self.nodes)), strict=True))
        """Each is set by one client."""
        self._numbers = count(1)
        self._pipelines, self._subscriptions = [], []

    def setup(self):
        return [f"SET {key} 0" for key in (*self._counters, *self._registers.values())]

    def clients(self):
        yield self.subscriber(self.stream.pick(self.nodes), f"SUBSCRIBE {CHANNEL}", self._subscriptions)
        yield from map(self._client, self.nodes)

    def _client(self, node):
        connection = self.connect(node)
        while not self.is_ending:
            yield self.beat()
            is_plain = self.stream.chance(0.6)
            calls = [self._call(node, is_plain) for _ in range(self.stream.between(2, 5))]
            self._pipelines.append(calls)
            yield connection, *calls
            others = [each[-1] for each in self._pipelines[-len(self.nodes) :] if each is not calls]
            overlaps = any(each.done_ns > calls[0].sent_ns for each in others)
            self.evidence["overlapping pipelines"] += overlaps and all(each.is_ok for each in calls)

    def _call(self, node, is_plain):
        one, other, *_ = self.stream.shuffled(self._counters)
        register, number = self.stream.pick([*self._registers.values()]), next(self._numbers)
        plain = (
            *[f"INCR {one}", f"GET {one}"] * 2,
            f"GET {register}",
            f"SET {self._registers[node]} {number}",
        )
        if is_plain or self.stream.chance(0.4):
            return Call([self.stream.pick(plain)])
        both = [f"INCR {one}", f"{self.stream.pick(('INCR', 'GET'))} {other}"]
        return self.stream.pick(
            (
                Call(both, "multi"),
                Call(both, "script", (one, other)),
                Call([f"MGET {one} {other} {register}"]),
                Call([f"PUBLISH {CHANNEL} {number}"]),
            )
        )

    def check(self):
        graph = TopologicalSorter()
        lines = [[call for call in calls if call.is_ok] for calls in self._pipelines]
        calls = [call for line in lines for call in line]
        in_line = (pair for line in lines for pair in pairwise(line))
        for before, after in (*in_line, *self._by_value(calls), *self._by_time(calls)):
            graph.add(after, before)
        try:
            graph.prepare()
        except CycleError as error:
            cycle = [each for each in error.args[1] if isinstance(each, Call)]
            self.require(False, "each of these took effect before the next", *cycle)

    def _by_value(self, calls):
        """A write precedes the reads of its number, and they precede the next write."""
        unsettled = {
            int(call.commands[0].split()[2]): call
            for line in self._pipelines
            for call in line
            if call.commands[0].startswith("SET") and not call.is_ok
        }
        places = defaultdict(list)
        for call in calls:
            for key, number, is_read in _accesses(call):
                if key in self._counters or number not in unsettled:
                    places[key].append(((number, is_read), call))
                else:  # A SET with an unknown outcome can take effect after later ones.
                    self.require(unsettled[number].outcome == "info", "a rejected write is read", call)
        for key, found in places.items():
            found.sort(key=_place)
            steps = [(place, [call for _, call in group]) for place, group in groupby(found, _place)]
            for (_, is_read), group in steps:
                self.require(is_read or len(group) == 1, f"two writes gave {key} the same number", *group)
            for (_, before), (_, after) in pairwise(steps):
                yield from product(before, after)

    def _by_time(self, calls):
        """Chain the instants at which calls have ended. A message's arrival ends its PUBLISH."""
        arrivals = {text: at_ns for each in self._subscriptions for at_ns, text in each.arrivals}
        events = []
        for call in calls:
            name, *words = call.commands[0].split()
            arrived_ns = arrivals.get(words[-1], call.done_ns) if name == "PUBLISH" else call.done_ns
            events += [(call.sent_ns, True, call), (min(call.done_ns, arrived_ns), False, call)]
        instant = 0
        for _, is_start, call in sorted(events, key=lambda event: event[:2]):
            if is_start:
                yield instant, call
            else:
                yield from ((instant, instant + 1), (call, instant + 1))
                instant += 1


def _place(entry):
    return entry[0]


def _accesses(call):
    """Yield each key of a call with its number, and whether the call has only read it."""
    for command, reply in zip(call.commands, call.replies, strict=True):
        name, *words = command.split()
        if name == "MGET":
            yield from ((key, int(value), True) for key, value in zip(words, reply, strict=True))
        elif name != "PUBLISH":
            yield words[0], int(words[1] if name == "SET" else reply), name == "GET"
