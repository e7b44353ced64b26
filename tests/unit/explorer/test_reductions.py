"""The search and its reductions, compared with an independent breadth-first search on random protocols."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import pytest

from comity.explorer import Bounds, Model, Node, Turn, Violation, explore
from comity.replica import SeededRng

NODES = (Node(1), Node(2), Node(3))
DEPTH = 5


@cache
def dice(seed: int, *question: object) -> list[int]:
    stream = SeededRng(seed, repr(question))
    return [stream.below(12) for _ in range(5)]


class Random(Model[Any]):
    """A protocol with a random transition table.

    Depending on the seed, it is fully or only nearly symmetric, and it may return to earlier states and then
    handle messages that it had ignored.
    """

    observed = ()

    def __init__(self, seed: int, forbidden: object = None) -> None:
        self.seed, self.forbidden = seed, forbidden
        self.bounds = Bounds(operations=0, timeouts=2, crashes=seed % 5 == 0, duplicates=seed % 5 == 1)

    def start(self, turn: Turn) -> Any:
        self.seen: set[object] = {()}
        return 0, None

    def receive(self, turn: Turn, state: Any, sender: Node, message: Any) -> Any:
        odd = self.seed % 3 == 0 and state[0] == 2 and turn.node == NODES[2]
        handles, level, sends, word, emits = dice(self.seed, state[0], state[1] == sender, message, odd)
        if handles < 4 and message != "tick":
            return state
        if sends < 2 or message == "tick":
            turn.broadcast("abc"[word % 3])
        elif sends < 8:
            turn.send(sender, "abc"[word % 3])
        if emits < 3:
            turn.tell(emits or turn.node)
        return max(level % 4, state[0] * (self.seed % 2)), sender if level < 4 else state[1]

    def timers(self, state: Any) -> list[str]:
        return ["tick"] * (state[0] < 3)

    def timeout(self, turn: Turn, state: Any, timer: str) -> Any:
        return self.receive(turn, state, turn.node, timer)

    def crash(self, turn: Turn, state: Any) -> Any:
        return state[0] // 2, None

    def record(self, observation: object) -> object:
        self.seen.add(observation)
        if observation == self.forbidden:
            raise Violation("forbidden")
        return observation

    def observe(self, observed: Any, fact: Any) -> Any:
        return self.record((*observed, fact))

    def check(self, states: Mapping[Node, Any]) -> None:
        self.record(tuple(states.values()))


def successors(model: Random, world: Any) -> Iterator[Any]:
    states, facts, network, left = world
    choices: list[Any] = [(node, "crash", (), network, "crashes") for node in NODES]
    for node, state in zip(NODES, states, strict=True):
        choices += [(node, "timeout", (timer,), network, "timeouts") for timer in model.timers(state)]
    for at, (target, sender, message) in enumerate(network):
        for rest, cost in ((network[:at] + network[at + 1 :], ""), (network, "duplicates")):
            choices.append((NODES[target - 1], "receive", (NODES[sender - 1], message), rest, cost))
    for node, method, arguments, rest, cost in choices:
        if not cost or getattr(left, cost):
            turn, after = Turn(node, NODES), list(states)
            after[node.number - 1] = getattr(model, method)(turn, states[node.number - 1], *arguments)
            sent = [(target.number, node.number, message) for target, message in turn.sent]
            spent = left._replace(**{cost: getattr(left, cost) - 1}) if cost else left
            yield tuple(after), (*facts, *turn.facts), tuple(sorted([*rest, *sent])), spent


def distances(model: Random, depth: int) -> dict[object, int]:
    """Return the minimum number of steps to each reachable tuple of node states and each sequence
    of facts.
    """
    found: dict[object, int] = {}
    level = {(((0, None),) * 3, (), (), model.bounds): None}
    for steps in range(depth + 1):
        if steps:
            level = {after: None for world in level for after in successors(model, world)}
        for states, facts, _, _ in level:
            found.setdefault(states, steps)
            found.setdefault(facts, steps)
    return found


def compare(seed: int, depth: int) -> None:
    expected = distances(Random(seed), depth)
    for symmetry in (True, False):
        model = Random(seed)
        explore(model, depth=depth, symmetry=symmetry)
        assert not expected.keys() - model.seen, seed
    for observation in SeededRng(seed, "sights").shuffled([each for each in expected if each])[:2]:
        result = explore(Random(seed, observation), depth=depth)
        assert (result.verdict, len(result.counterexample)) == ("broken", expected[observation]), seed


@pytest.mark.slow_after_first
@pytest.mark.ci_cases("0", "1", "2", "3", "6")
@pytest.mark.parametrize("seed", range(12))
def test_reductions_preserve_reachability_and_shortest_counterexamples(seed: int) -> None:
    compare(seed, DEPTH)


@pytest.mark.soak
def test_reductions_are_sound_on_many_random_protocols() -> None:
    for seed in range(12, 200):
        compare(seed, DEPTH + seed % 7 // 6)


class Table(Model[str]):
    """A protocol given by rules "state input next-state message-to-self message-to-peer".

    A one-letter input is a timer.
    """

    bounds = Bounds(nodes=2, operations=0, timeouts=2)

    def __init__(self, rules: str) -> None:
        self.rules = {(state, cause): rest for state, cause, *rest in map(str.split, rules.split(","))}

    def start(self, turn: Turn) -> str:
        return "idle"

    def timers(self, state: str) -> list[str]:
        return ["a", "b", "c"]

    def timeout(self, turn: Turn, state: str, timer: str) -> str:
        return self.receive(turn, state, turn.node, timer)

    def receive(self, turn: Turn, state: str, sender: Node, message: Any) -> str:
        assert (state, message) != ("open", "boom")
        after, own, other = self.rules.get((state, message), (state, "-", "-"))
        if own != "-":
            turn.send(turn.node, own)
        if other != "-":
            turn.broadcast(other)
        return after


@pytest.mark.parametrize(
    ("rules", "steps"),
    [
        ("idle a open - -, idle b open boom -", 2),
        ("idle a shut - -, idle b slow go -, slow go shut boom -, shut c open - -", 4),
        ("idle a shut - go, idle go gone - -, idle b gone - stay, idle stay shut boom -, shut c open - -", 4),
    ],
    ids=["handled", "handled later", "handled later with nodes swapped"],
)
def test_visited_state_is_explored_again_with_an_extra_message(rules: str, steps: int) -> None:
    assert len(explore(Table(rules)).counterexample) == steps
