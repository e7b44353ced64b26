"""Reachability, deadlock and ordered links, compared with a search that has no reductions."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.explorer import Bounds, Model, Node, Spec, Turn, Unexplorable, explore
from comity.explorer.models import abd, commit, election

KINDS = "abc"
STATES = range(3)


@dataclass
class Table(Model[int]):
    """Maps (state, cause) to (next state, sends). A message causes only later kinds, so executions end."""

    rules: dict[tuple[int, str], tuple[int, list[tuple[str, str]]]]
    bounds: Bounds
    first_state: int = 0
    spec: Spec | None = None
    requests = ("ask",)

    def start(self, turn: Turn) -> int:
        return self.react(turn, self.first_state, "start", turn.node) if turn.node.number == 1 else 0

    def react(self, turn: Turn, state: int, cause: str, sender: Node) -> int:
        state, sends = self.rules.get((state, cause), (state, []))
        others = [node for node in turn.nodes if node != turn.node]
        for whom, kind in sends:
            for target in {"back": [sender], "others": others, "last": turn.nodes[-1:]}[whom]:
                if cause not in KINDS or kind > cause:
                    turn.send(target, kind)
        return state

    def receive(self, turn: Turn, state: int, sender: Node, message: Any) -> int:
        return self.react(turn, state, message, sender)

    def timers(self, state: int) -> list[str]:
        return ["tick"]

    def timeout(self, turn: Turn, state: int, timer: str) -> int:
        return self.react(turn, state, timer, turn.node)

    def request(self, turn: Turn, state: int, operation: Any) -> int:
        return self.react(turn, state, "ask", turn.node)

    def crash(self, turn: Turn, state: int) -> int:
        return self.react(turn, state, "crash", turn.node)


class World(NamedTuple):
    states: tuple[int, ...]
    flying: tuple[tuple[Node, Node, str, bool], ...]
    """(sender, target, message, whether it is the last of a connection that a crash broke)."""
    left: Bounds
    has_lost: bool = False


class Reference:
    """Visits every world, and keeps it whole."""

    def __init__(self, model: Table, ordered: bool) -> None:
        self.model, self.ordered = model, ordered
        self.nodes = tuple(Node(number + 1) for number in range(model.bounds.nodes))
        self.sent: set[str] = set()
        self.effective: set[str] = set()
        self.start = World((0,) * len(self.nodes), (), model.bounds)
        for node in self.nodes:
            turn = Turn(node, self.nodes)
            self.start = self.after(self.start, turn, model.start(turn), [*self.start.flying], "")
        self.distances, due = {self.start: 0}, [self.start]
        for world in due:
            for _, after in self.steps(world):
                if after not in self.distances:
                    self.distances[after] = self.distances[world] + 1
                    due.append(after)
        self.ignored_kinds = sorted(self.sent - self.effective)

    def after(self, world: World, turn: Turn, state: int, flying: list[Any], cost: str) -> World:
        self.sent.update(message for _, message in turn.sent)
        flying = flying + [(turn.node, target, message, False) for target, message in turn.sent]
        flying.sort(key=lambda each: each[:2] if self.ordered else each)
        states = tuple(state if node == turn.node else world.states[node.number - 1] for node in self.nodes)
        left = world.left._replace(**{cost: getattr(world.left, cost) - 1}) if cost else world.left
        return World(states, tuple(flying), left, world.has_lost)

    def react(self, world: World, node: Node, cause: str, sender: Node) -> tuple[Turn, int, bool]:
        turn, before = Turn(node, self.nodes), world.states[node.number - 1]
        state = self.model.react(turn, before, cause, sender)
        return turn, state, bool(turn.sent) or state != before

    def steps(self, world: World) -> Iterator[tuple[str, World]]:
        flying, left = list(world.flying), world.left
        ask = f"starts ask #{self.model.bounds.operations - left.operations + 1}"
        own = ("tick", "timeouts", "times out: tick"), ("ask", "operations", ask)
        for node, (cause, cost, words) in product(self.nodes, own):
            turn, state, has_effect = self.react(world, node, cause, node)
            if has_effect and getattr(left, cost):
                yield f"{node} {words}", self.after(world, turn, state, flying, cost)
        for node in self.nodes if left.crashes else ():
            turn, state, has_effect = self.react(world, node, "crash", node)
            broken = [
                (*each[:3], True)
                if self.ordered and node in each[:2] and all(each[:2] != x[:2] for x in flying[at + 1 :])
                else each
                for at, each in enumerate(flying)
            ]
            if has_effect or self.ordered:
                yield f"{node} crashes and restarts", self.after(world, turn, state, broken, "crashes")
        for at in range(len(flying)):
            if not (self.ordered and at and flying[at - 1][:2] == flying[at][:2]):
                yield from self.deliveries(world, at)

    def deliveries(self, world: World, at: int) -> Iterator[tuple[str, World]]:
        flying = list(world.flying)
        sender, node, message, _ = flying[at]
        turn, state, has_effect = self.react(world, node, message, sender)
        words, rest = f"{node} receives from {sender}: {message!r}", flying[:at] + flying[at + 1 :]
        if has_effect:
            self.effective.add(message)
            yield words, self.after(world, turn, state, rest, "")
            if world.left.duplicates:
                again = self.after(world, turn, state, flying, "duplicates")
                yield f"{words} (a duplicate stays in flight)", again
        elif self.ordered:
            yield f"{words} (ignored)", world._replace(flying=tuple(rest))
        ends = [end + 1 for end, each in enumerate(flying) if each[:2] == (sender, node) and each[3]]
        if ends:
            lost = ", ".join(repr(each[2]) for each in flying[at : ends[0]])
            after = world._replace(flying=(*flying[:at], *flying[ends[0] :]), has_lost=True)
            yield f"{node} loses, because a crash broke the link from {sender}: {lost}", after

    def is_stuck(self, world: World) -> bool:
        unbounded = world._replace(left=Bounds(operations=1, timeouts=1))
        return not world.has_lost and not any(self.steps(unbounded))

    def replay(self, lines: list[Any]) -> World:
        world = self.start
        for line in lines:
            world = dict(self.steps(world))[line.words]
        return world


@st.composite
def tables(draw: st.DrawFn) -> Table:
    random = draw(st.randoms(use_true_random=True))
    nodes = random.choice([2, 2, 3])
    targets = random.choice([["others", "back"], ["others", "others", "back", "last"]])
    chances = {"start": 0.5, "tick": 0.4, "ask": 0.15, "crash": 0.5} | dict.fromkeys(KINDS, 0.6)
    rules = {
        (state, cause): (
            random.choice(STATES),
            [(random.choice(targets), random.choice(KINDS)) for _ in range(random.randrange(5 - nodes))],
        )
        for state in STATES
        for cause, chance in chances.items()
        if random.random() < chance
    }
    costs = random.choices(["operations", "timeouts", "timeouts", "crashes", "crashes", "duplicates"], k=2)
    bounds = Bounds(nodes, 0, crashes=0, timeouts=0)._replace(**{cost: costs.count(cost) for cost in costs})
    if bounds.crashes:  # A crash would end a pending operation, which the reference does not track.
        bounds = bounds._replace(operations=0)
    return Table(rules, bounds, first_state=random.choice([0, 0, 1]))


def compare(model: Table, ordered: bool, depth: int) -> None:
    reference = Reference(model, ordered)
    ignores_all = bool(reference.sent) and not reference.effective
    stuck: dict[tuple[int, ...], int] = {}
    for world, distance in reference.distances.items():
        if reference.is_stuck(world):
            stuck.setdefault(world.states, distance)
    moves = any(reference.steps(reference.start))
    passed = "held" if moves and not ignores_all else "nothing tested"

    every = list(product(STATES, repeat=model.bounds.nodes))
    exact = {str(goal): lambda states, goal=goal: tuple(states.values()) == goal for goal in every}
    alike = {str(goal): lambda states, goal=goal: sorted(states.values()) == sorted(goal) for goal in every}
    for conditions in exact, alike:
        expected: dict[str, int] = {}
        for world, distance in reference.distances.items():
            for name, condition in conditions.items():
                if name not in expected and condition(dict(enumerate(world.states))):
                    expected[name] = distance
        model.spec = Spec(reachable=conditions, ordered_links=ordered)
        result = explore(model)
        assert result.reached == expected
        assert result.ignored_kinds == reference.ignored_kinds
        verdict = passed if len(expected) == len(every) else "unreachable"
        assert result.verdict == (verdict if moves else "nothing tested")
    cut = explore(model, depth=depth)
    assert cut.verdict == "undecided" or (cut.verdict, cut.reached) == (result.verdict, expected)

    for wrong in [*stuck, None]:
        ends = set(stuck) - {wrong}
        model.spec = Spec(
            deadlock_free=True,
            proper_end=lambda states, ends=ends: tuple(states.values()) in ends,
            ordered_links=ordered,
        )
        result = explore(model)
        if wrong is None:
            assert result.verdict == passed
        else:
            assert (result.verdict, len(result.counterexample)) == ("deadlock", stuck[wrong])
            end = reference.replay(result.counterexample)
            assert (end.states, reference.is_stuck(end)) == (wrong, True)


@pytest.mark.slow
@settings(max_examples=60, deadline=None, derandomize=True)
@given(tables(), st.booleans(), st.integers(0, 4))
def test_search_agrees_with_reference(model: Table, ordered: bool, depth: int) -> None:
    compare(model, ordered, depth)


@pytest.mark.soak
@settings(max_examples=1000, deadline=None, derandomize=True)
@given(tables(), st.booleans(), st.integers(0, 4))
def test_search_agrees_with_reference_on_many_models(model: Table, ordered: bool, depth: int) -> None:
    compare(model, ordered, depth)


class Stream(Model[str]):
    """Node 1 sends "a" to the others, and "b" after a timeout. A crash changes no state."""

    bounds = Bounds(nodes=2, operations=0, timeouts=1)
    spec = Spec(ordered_links=True)

    def start(self, turn: Turn) -> str:
        return turn.broadcast("a") or "sender" if turn.node.number == 1 else ""

    def timers(self, state: str) -> list[str]:
        return ["more"] if state == "sender" else []

    def timeout(self, turn: Turn, state: str, timer: str) -> str:
        return turn.broadcast("b") or "done"

    def receive(self, turn: Turn, state: str, sender: Node, message: Any) -> str:
        return state + message

    def check(self, states: Any) -> None:
        assert "b" not in states.values()


def test_ordered_link_has_a_gap_only_after_a_crash() -> None:
    assert explore(Stream(), Stream.bounds._replace(duplicates=1)).verdict == "held"
    lines = explore(Stream(), Stream.bounds._replace(crashes=1)).counterexample
    assert sorted(line.kind for line in lines) == ["crash", "lose", "receive", "timeout"]


def test_longer_link_does_not_stand_in_for_a_shorter_one() -> None:
    class Chooses(Stream):
        def start(self, turn: Turn) -> str:
            return "chooses" if turn.node.number == 1 else ""

        def timers(self, state: str) -> list[str]:
            return ["loud", "quiet"] if state == "chooses" else super().timers(state)

        def timeout(self, turn: Turn, state: str, timer: str) -> str:
            if timer == "loud":
                turn.broadcast("a")
            return "sender" if state == "chooses" else super().timeout(turn, state, timer)

    assert len(explore(Chooses(), Stream.bounds._replace(timeouts=2)).counterexample) == 3


def test_nodes_that_send_in_different_orders_are_not_symmetric() -> None:
    class Swaps(Table):
        def timeout(self, turn: Turn, state: int, timer: str) -> int:
            for kind in ("ab" if turn.node.number == 1 else "ba") if state == 3 else "":
                turn.broadcast(kind)
            return 3

    spec = Spec(reachable={"b first": lambda states: 2 in states.values()}, ordered_links=True)
    model = Swaps({(0, "a"): (1, []), (0, "b"): (2, [])}, Bounds(2, operations=0, timeouts=2), spec=spec)
    assert explore(model).reached == {"b first": 3}


@pytest.mark.parametrize("module", [abd, commit, election])
def test_spec_of_built_in_model_changes_neither_verdict_nor_state_count(module: Any) -> None:
    for nodes, events, crashes, duplicates in product((1, 2, 3), (0, 1), (0, 1), (0, 1)):
        bounds = Bounds(nodes, events, 2, crashes, events, duplicates)
        stated, plain = (explore(model, bounds) for model in (module.MODEL, type(module.MODEL)()))
        assert (stated.verdict, stated.states) == (plain.verdict, plain.states), bounds
        assert not plain.reached


def test_spec_is_recognised_by_type_and_not_by_name() -> None:
    class Namesake(commit.Commit):
        spec = property(lambda _: 1 / 0)
        reachable = deadlock_free = proper_end = ordered_links = True

    class Stated(Namesake):
        wishes = Spec(reachable={"nothing": lambda _: False})

    class Twice(Stated):
        more = Spec()

    assert explore(Namesake()) == explore(commit.Commit())
    assert explore(Stated()).unreached == ["nothing"]
    with pytest.raises(Unexplorable, match="more and wishes"):
        explore(Twice())


@pytest.mark.parametrize(
    "fields",
    [
        {"reachable": [all]},
        {"reachable": {"x": True}},
        {"reachable": {"x": lambda states: states[0]}},
        {"proper_end": all},
        {"deadlock_free": all},
    ],
)
def test_faulty_spec_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(Unexplorable):
        explore(Table({}, Bounds(), spec=Spec(**fields)))
