"""No order of events on the source lets a cutover end with a change that was not reported.

The search visits every state of a small model of a source and its copy, in which each event can happen before
any step. An event counts against the end if it precedes the request that should have revealed it.
"""

from dataclasses import replace
from functools import cache
from typing import NamedTuple

import pytest

from comity.ops.follow.psync.ending import Action, Observed, Outcome, Stage, State, new_attempt, step

DATA = frozenset({"write", "snapshot", "moved keys", "deletion", "loss", "library", "reread keys"})
"""The changes that the destination needs. The others are "expiry" and "late write"."""


class World(NamedTuple):
    """A change moves from `stream` through `unreported` to the caller. A deletion waits in `held` between."""

    stream: tuple[str, ...] = ()
    unreported: frozenset[str] = frozenset()
    held: int | None = None
    next_survey: int = 1
    mark: int | None = None
    """How many changes of `stream` precede the mark."""
    probe: int | None = None
    has_doubts: bool = False
    has_late_write: bool = False
    has_failed_over: bool = False
    layout: str = "adopted"
    """Before that, a move is "unseen", and then "discovered"."""
    had_same_layout: bool = False
    is_blocked: bool = True
    owed: frozenset[str] = frozenset()
    """What had happened at the latest probe. Only the verdict reads this and the next field."""
    has_shown_block: bool = False


def after_event(world: World, event: str) -> World | None:
    """Return the world after an event, or None if it cannot happen now."""
    if event == "lifted block":
        return world._replace(is_blocked=False)
    if event == "moved slot":
        return world._replace(layout="unseen") if world.layout == "adopted" else None
    if world.mark is None:
        return None
    if event == "failover":  # The new master sends a snapshot.
        return world._replace(has_failed_over=True, stream=(*world.stream, "snapshot"))
    return world._replace(stream=(*world.stream, event))


def applied(world: World) -> list[World]:
    """Return the worlds in which nothing, the next change, or a discovered layout has been applied."""
    if not world.stream:
        adopted = world._replace(layout="adopted", unreported=world.unreported | {"moved keys"})
        return [world, adopted] if world.layout == "discovered" else [world]
    change = world.stream[0]
    return [
        world,
        world._replace(
            stream=world.stream[1:],
            unreported=world.unreported | {change},
            has_late_write=world.has_late_write or change == "late write",
            mark=world.mark and world.mark - 1,
            probe=world.probe and world.probe - 1,
        ),
    ]


def surveyed(world: World) -> World:
    layout = "discovered" if world.layout == "unseen" else world.layout
    return world._replace(layout=layout, next_survey=min(world.next_survey + 1, 4))


def performed(world: World, action: Action) -> list[tuple[World, Outcome]]:
    """Return each possible result of an action."""
    done, failed = Outcome.DONE, (world, Outcome.FAILED)
    if action is Action.MARK:
        return [failed, (surveyed(world)._replace(mark=len(world.stream)), done)]
    if action is Action.PROBE:
        world = surveyed(world)
        is_same = world.layout == "adopted" and not world.has_failed_over
        world = world._replace(probe=len(world.stream), had_same_layout=is_same, owed=frozenset(world.stream))
        return [failed, *((each, done) for each in applied(world))]
    if action is Action.APPLY:
        return [(each, done) for each in applied(world)]
    if action is Action.REREAD:
        if world.has_doubts:
            world = world._replace(has_doubts=False, unreported=world.unreported | {"reread keys"})
            return [failed, (world, Outcome.REPLACED_KEYS)]
        return [failed, *((each, done) for each in applied(world))]
    if action is Action.CHECK_BLOCK:  # A lifted block raises an error, so nothing follows.
        return [failed, (world._replace(has_shown_block=True), done)] if world.is_blocked else [failed]
    if action is Action.RETRY:  # The caller may also try again without having collected the reports.
        world = world._replace(probe=None, had_same_layout=False, owed=frozenset(), has_shown_block=False)
        return [(each, done) for before in applied(world) for each in (before, *reported(before))]
    return [(world, done)] if action is Action.CONTINUE else []


def reported(world: World) -> list[World]:
    held = world.held or (world.next_survey if "deletion" in world.unreported else None)
    world = world._replace(unreported=frozenset(), held=held)
    return [world, world._replace(held=None)]


def observe(world: World, outcome: Outcome, is_out_of_time: bool) -> Observed:
    unreported = world.unreported
    return Observed(
        outcome=outcome,
        is_marked=world.mark is not None,
        late_writes_to="master:6379" if world.has_late_write else "",
        has_changed_keys=bool(unreported - {"snapshot", "loss", "library"}),
        has_changed_databases="snapshot" in unreported,
        has_losses="loss" in unreported,
        has_reached_mark=world.mark == 0 and not world.has_failed_over,
        has_failed_over=world.has_failed_over,
        has_reached_probe=world.probe == 0,
        is_out_of_time=is_out_of_time,
        had_same_layout=world.had_same_layout,
        has_changed_libraries=world.probe is not None and "library" in unreported & world.owed,
        is_layout_settled=world.layout != "discovered",
        next_survey=world.next_survey,
        awaited_survey=world.held,
    )


def missing(world: World) -> set[str]:
    """Return what it would lose to end now."""
    pending = (world.unreported | (world.owed & set(world.stream[: world.probe]))) & (DATA | {"late write"})
    if "library" not in world.owed:  # The caller compares the libraries itself after each report.
        pending -= {"library"}
    doubts = {
        "no probe": world.probe is None,
        "held deletion": world.held is not None,
        "doubtful keys": world.has_doubts,
        "late write": world.has_late_write,
        "moved slot": world.layout == "discovered",
        "unchecked block": not world.has_shown_block,
    }
    return {*pending, *(name for name, holds in doubts.items() if holds)}


@cache
def explore(start: World, events: tuple[str, ...]) -> tuple[set[Stage], set[Action]]:
    """Check every path on which the events happen in this order. Return the stages and actions after them."""
    stages, actions = set(), set()
    pending = [(State(), start, Outcome.DONE, events)]
    seen = set(pending)
    while pending:
        state, world, outcome, left = pending.pop()
        following = []
        if left and (changed := after_event(world, left[0])):
            following.append((state, changed, outcome, left[1:]))
        for is_out_of_time in (False, True) if state.stage is Stage.CONFIRMING else (False,):
            new, action = step(state, observe(world, outcome, is_out_of_time))
            assert (new.stage is Stage.ENDED) == (action is Action.FINISH)
            assert action is not Action.FINISH or not missing(world), (state, world)
            assert action is not Action.FAIL or world.has_late_write
            if not left:
                stages.add(new.stage)
                actions.add(action)
            following += [(new, each, result, left) for each, result in performed(world, action)]
        pending += set(following) - seen
        seen.update(following)
    return stages, actions


EVENTS = ("failover", "moved slot", "late write", "lifted block", "expiry")
BACKLOGS = ("write", "deletion", "loss", "library")


@pytest.mark.parametrize("event", [*EVENTS, "loss", "library"])
@pytest.mark.parametrize("backlog", BACKLOGS)
def test_end_follows_every_report_whenever_an_event_happens(backlog, event):
    for has_doubts in (False, True):
        explore(World(stream=(backlog,), has_doubts=has_doubts), (event,))


@pytest.mark.parametrize("second", EVENTS)
@pytest.mark.parametrize("first", EVENTS)
def test_end_follows_every_report_whenever_two_events_happen(first, second):
    explore(World(stream=("write",)), (first, second))


def test_search_reaches_every_stage_and_action():
    assert explore(World(stream=("write",)), ("late write",))[1] == set(Action) - {Action.MARK}
    assert explore(World(stream=("deletion",), has_doubts=True), ())[0] == set(Stage)


@pytest.mark.parametrize("event", ["failover", "moved slot", "expiry"])
def test_cutover_still_ends_if_the_event_precedes_the_probe(event):
    start = after_event(World(stream=("write",), mark=1), event)
    assert Action.FINISH in explore(start, ())[1]


@pytest.mark.parametrize("event", ["late write", "lifted block"])
def test_cutover_never_ends_if_the_event_precedes_the_probe(event):
    start = after_event(World(stream=("write",), mark=1), event)
    assert Action.FINISH not in explore(start, ())[1]


def test_deletions_after_the_last_survey_delay_the_end_only_if_the_layout_changes():
    state = State(Stage.AWAITING_DELETIONS, has_reread=True, last_survey=2)
    quiet = observe(World(mark=0, probe=0, next_survey=4, held=3), Outcome.DONE, False)
    assert step(state, quiet)[1] is Action.CHECK_BLOCK
    state, action = step(state, replace(quiet, is_layout_settled=False))
    assert (state, action) == (new_attempt(replace(state, last_survey=None)), Action.RETRY)
    assert step(replace(state, stage=Stage.AWAITING_DELETIONS), quiet)[1] is Action.RETRY
