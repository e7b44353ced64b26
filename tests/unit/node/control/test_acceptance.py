"""In every order of handshakes and notices, a lone copy stays refused and a restored cluster serves again.

The model has a link in each direction between two nodes. A link needs a handshake, and keeps its notices in
order. Each node runs `acceptance.step`. The verdicts come from who was put back, not from that code.
"""

from collections import defaultdict
from dataclasses import replace
from functools import partial
from itertools import permutations
from random import Random
from typing import NamedTuple

import pytest

from comity.node.control import acceptance
from comity.node.control.acceptance import (
    Accept,
    Handshake,
    LeaderCheck,
    LinkUp,
    Observed,
    Quorum,
    Received,
    Send,
    State,
    UpdateOwnState,
)
from comity.node.runtime.own_state import Standing
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS


class Node(NamedTuple):
    number: int
    size: int
    ahead_of: frozenset
    """The peers of which it has recorded more progress than they show."""
    state: State = State()
    standing: Standing = Standing.ADMITTED
    up: frozenset = frozenset()
    ever_passed: frozenset = frozenset()
    lost_since_passed: frozenset = frozenset()

    def after(self, event, now_ns):
        """Return the node after an event, and what it sends on its working links."""
        node, everyone = self, range(1, self.size + 1)
        if isinstance(event, LinkUp):
            node = node._replace(up=node.up | {event.peer})
        observed = Observed(
            node=node.number,
            now_ns=now_ns,
            members=everyone,
            up=node.up,
            ever_passed=node.ever_passed,
            lost_since_passed=node.lost_since_passed,
            metadata_quorums=[Quorum(everyone)],
            shard_quorums=(),
            other_history_ns=-NEVER,
            has_leaders=isinstance(event, LeaderCheck),
        )
        state, actions = acceptance.step(node.state, event, observed)
        accepted = {each.copy for each in actions if isinstance(each, Accept)}
        node = node._replace(state=state, ahead_of=node.ahead_of - accepted)
        if UpdateOwnState() in actions:
            node = node._replace(standing=acceptance.own_state(state, node.number, True).standing)
        if isinstance(event, Handshake) and not event.is_refused:
            peer = {event.peer}
            node = node._replace(
                ever_passed=node.ever_passed | peer, lost_since_passed=node.lost_since_passed - peer
            )
        return node, [each for each in actions if isinstance(each, Send) and each.peer in node.up]


def started(size, refusals, absent=()):
    """Return the running nodes, given the pairs of a refuser and a copy."""
    numbers = [each for each in range(1, size + 1) if each not in absent]
    return {each: Node(each, size, frozenset(b for a, b in refusals if a == each)) for each in numbers}


def with_lone_copy(nodes, copy):
    """Return the nodes after one has restarted on an old copy, which all others refuse."""
    lost = frozenset({copy})
    changed = {
        number: node._replace(up=node.up - lost, ahead_of=lost, lost_since_passed=lost)
        for number, node in nodes.items()
    }
    return changed | {copy: Node(copy, len(nodes), frozenset())}


def serves(node):
    return node.standing is Standing.ADMITTED and not node.ahead_of and len(node.up) == node.size - 1


# -- all orders, for three nodes

NOW_NS = 100 * SECOND_NS


class Orders:
    """All that can happen before any time limit ends.

    A world is the nodes and the notices on each link. Nodes and notices are numbered, which makes it cheap.
    """

    def __init__(self, nodes):
        self.nodes, self._numbers, self._notices, self._results = [], {}, {}, {}
        self._places = {number: place for place, number in enumerate(nodes)}
        self._links = {link: place for place, link in enumerate(permutations(nodes, 2), len(nodes))}
        first = (*map(self._numbered, nodes.values()), *[()] * len(self._links))
        self.predecessors, unexplored = defaultdict(list, {first: []}), [first]
        while unexplored:
            world = unexplored.pop()
            for following in self._successors(world):
                if following not in self.predecessors:
                    unexplored.append(following)
                self.predecessors[following].append(world)

    def _numbered(self, node):
        """Within the time limits, all that times can show is whether a refusal preceded the latest copy."""
        state = node.state
        times = {
            "known_ns": {n: NOW_NS - 1 - (at < state.latest_copy_ns) for n, at in state.known_ns.items()},
            "decided_ns": dict.fromkeys(state.decided_ns, NOW_NS),
            "electing_until_ns": dict.fromkeys(state.electing_until_ns, NEVER),
        }
        state = replace(state, latest_copy_ns=NOW_NS - 1, wait_until_ns=NEVER, **times)
        key = node._replace(
            state=replace(state, **{name: frozenset(each.items()) for name, each in times.items()})
        )
        if key not in self._numbers:
            self._numbers[key] = len(self.nodes)
            self.nodes.append(node._replace(state=state))
        return self._numbers[key]

    def _after(self, world, number, event):
        place = self._places[number]
        if (key := (world[place], event)) not in self._results:
            node, sent = self.nodes[world[place]].after(event, NOW_NS)
            received = [
                (self._links[number, each.peer], Received(number, each.notice, each.copy)) for each in sent
            ]
            self._results[key] = (
                self._numbered(node),
                [(link, self._number_of(each)) for link, each in received],
            )
        world = list(world)
        world[place], sent = self._results[key]
        for link, notice in sent:
            if notice not in world[link]:  # A refused node retries for ever, so equal notices are merged.
                world[link] += (notice,)
        return tuple(world)

    def _number_of(self, notice):
        return self._notices.setdefault(notice, len(self._notices))

    def _successors(self, world):
        nodes, notices = self.nodes_of(world), list(self._notices)
        for (source, target), link in self._links.items():
            if target not in nodes[source].up:
                is_refused = source in nodes[target].ahead_of
                checked = self._after(world, target, Handshake(source, is_refused))
                yield checked if is_refused else self._after(checked, source, LinkUp(target))
            elif queue := world[link]:
                yield self._after((*world[:link], queue[1:], *world[link + 1 :]), target, notices[queue[0]])
        for number, node in nodes.items():
            if node.state.newer_members:
                yield self._after(world, number, LeaderCheck())

    def nodes_of(self, world):
        return {number: self.nodes[world[place]] for number, place in self._places.items()}

    def without_a_way_to(self, is_goal):
        """Return the worlds from which no order of events leads to a goal."""
        reaching = {world for world in self.predecessors if is_goal(world)}
        unexplored = list(reaching)
        while unexplored:
            earlier = set(self.predecessors[unexplored.pop()]) - reaching
            reaching |= earlier
            unexplored += earlier
        return [self.nodes_of(world) for world in self.predecessors.keys() - reaching]

    def is_settled(self, world):
        """Return whether all nodes serve and no notice is under way, so that nothing more can happen."""
        return all(map(serves, self.nodes_of(world).values())) and not any(world[len(self._places) :])


LONE_COPIES = {
    "both refuse it": ([(2, 1), (3, 1)], ()),
    "one refuses it": ([(3, 1)], ()),
    "one is absent": ([(3, 1)], (2,)),
}
RESTORES = {
    "three ages": [(3, 2), (3, 1), (2, 1)],
    "two equal copies": [(3, 2), (3, 1)],
    "no node refuses both": [(3, 2), (2, 1)],
}


@pytest.mark.parametrize("case", LONE_COPIES)
def test_lone_copy_of_three_is_accepted_in_no_order(case):
    refusals, absent = LONE_COPIES[case]
    orders = Orders(started(3, refusals, absent))
    for node in orders.nodes:
        assert node.ahead_of == {copy for refuser, copy in refusals if refuser == node.number}
        assert node.number == 1 or node.standing is Standing.ADMITTED
    assert not orders.without_a_way_to(lambda world: orders.nodes_of(world)[1].standing is Standing.REFUSED)


@pytest.mark.slow
@pytest.mark.parametrize("case", RESTORES)
def test_restored_cluster_of_three_serves_and_then_refuses_a_lone_copy_in_all_orders(case):
    orders = Orders(started(3, RESTORES[case]))
    assert not orders.without_a_way_to(orders.is_settled)[:1]
    for world in filter(orders.is_settled, orders.predecessors):
        for copy in (1, 2, 3):
            later = Orders(with_lone_copy(orders.nodes_of(world), copy))
            assert all(node.ahead_of == {copy} for node in later.nodes if node.number != copy)


# -- sampled orders, for five nodes, with time passing

ROUND_NS = 500 * MILLISECOND_NS


class Sample:
    """In each round, every link that is down is dialled once, and most notices arrive."""

    def __init__(self, random, nodes):
        self.random, self.nodes, self.now_ns = random, nodes, NOW_NS
        self.queues = defaultdict(list)
        self.accepted = set()

    def _handle(self, number, event):
        before = self.nodes[number]
        self.nodes[number], sent = before.after(event, self.now_ns)
        self.accepted |= before.ahead_of - self.nodes[number].ahead_of
        for each in sent:
            self.queues[number, each.peer].append(Received(number, each.notice, each.copy))

    def run(self, rounds):
        for _ in range(rounds):
            end_ns = self.now_ns + ROUND_NS
            due = [(a, b) for a, b in permutations(self.nodes, 2) if b not in self.nodes[a].up]
            due += [link for link, queue in self.queues.items() for _ in queue]
            while due:
                self.now_ns += 1
                source, target = link = due.pop(self.random.randrange(len(due)))
                lengths = {each: len(queue) for each, queue in self.queues.items()}
                if target in self.nodes[source].up:
                    self._handle(target, self.queues[link].pop(0))
                else:
                    self._dial(source, target)
                for each, queue in self.queues.items():
                    due += [each for _ in queue[lengths.get(each, 0) :] if self.random.random() < 0.8]
            for number in self.nodes:
                self._handle(number, LeaderCheck())
            self.now_ns = end_ns

    def _dial(self, source, target):
        is_refused = source in self.nodes[target].ahead_of
        self._handle(target, Handshake(source, is_refused))
        if not is_refused:
            self._handle(source, LinkUp(target))

    def out_of_service(self):
        return {number for number, node in self.nodes.items() if node.standing is not Standing.ADMITTED}

    def put_back(self, copy):
        self.nodes = with_lone_copy(self.nodes, copy)
        self.queues = defaultdict(
            list, {link: each for link, each in self.queues.items() if copy not in link}
        )
        self.accepted.clear()


def random_refusals(random, copy_count):
    """Return refusals of exactly so many nodes, each by some of the nodes that are newer than it."""
    by_age = random.sample(range(1, 6), 5)
    return [
        (refuser, copy)
        for age, copy in enumerate(by_age[:copy_count])
        for refuser in random.sample(by_age[age + 1 :], random.randint(1, 4 - age))
    ]


SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 100))]
ORDERS_PER_SEED = 10


@pytest.mark.parametrize("seed", SEEDS)
def test_minority_of_five_is_accepted_in_no_sampled_order(seed):
    random = Random(seed)
    for _ in range(ORDERS_PER_SEED):
        refusals = random_refusals(random, random.randint(1, 2))
        others = sorted({1, 2, 3, 4, 5} - {copy for _, copy in refusals})
        sample = Sample(random, started(5, refusals, absent=random.sample(others, random.randint(0, 2))))
        sample.run(rounds=14)
        assert not sample.accepted, refusals
        assert sample.out_of_service() == {copy for refuser, copy in refusals if refuser in sample.nodes}, (
            refusals
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_restored_cluster_of_five_serves_and_then_refuses_a_lone_copy_in_sampled_orders(seed):
    random = Random(seed)
    for _ in range(ORDERS_PER_SEED):
        refusals = random_refusals(random, random.randint(3, 4))
        sample = Sample(random, started(5, refusals))
        sample.run(rounds=16)
        # Three copies may be accepted before a fourth is counted with them. That one is then a lone copy.
        refused = {copy for node in sample.nodes.values() for copy in node.ahead_of}
        assert len(sample.accepted) >= 3, refusals
        assert not refused & sample.accepted, refusals
        assert sample.out_of_service() == refused, refusals
        if refused:
            continue
        sample.put_back(copy := random.randint(1, 5))
        sample.run(rounds=5)
        assert not sample.accepted, refusals
        assert sample.nodes[copy].standing is Standing.REFUSED


# -- the checks can fail


def ignoring_lost_links(state, event, observed, step=acceptance.step):
    return step(state, event, replace(observed, lost_since_passed=()))


def counting_absent_nodes(copies, observed, rule=acceptance._leaves_no_majority):
    return rule([*copies, *set(observed.members) - {observed.node, *observed.ever_passed}], observed)


LONE = partial(test_lone_copy_of_three_is_accepted_in_no_order, "one is absent")
RESTORED = partial(
    test_restored_cluster_of_three_serves_and_then_refuses_a_lone_copy_in_all_orders, "no node refuses both"
)
MINORITY = partial(test_minority_of_five_is_accepted_in_no_sampled_order, 0)
RESTORED_FIVE = partial(
    test_restored_cluster_of_five_serves_and_then_refuses_a_lone_copy_in_sampled_orders, 0
)
BUGS = {
    "absent nodes count": ("_leaves_no_majority", counting_absent_nodes, (LONE, MINORITY)),
    "no node follows": ("_follow", lambda state, *_: (state, []), (RESTORED, RESTORED_FIVE)),
    "decision covers a second rollback": ("step", ignoring_lost_links, (RESTORED, RESTORED_FIVE)),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_bug_fails_the_enumeration_and_the_sample(monkeypatch, bug):
    name, replacement, checks = BUGS[bug]
    monkeypatch.setattr(acceptance, name, replacement)
    for check in checks:
        with pytest.raises(AssertionError):
            check()
