"""The general linearizability search: works for any data type, exponential in the worst case.

It is the backtracking algorithm of Jeannette Wing and Chun Gong, "Testing and Verifying Concurrent Objects",
JPDC 1993, with the memoization of failed configurations (linearized set, state) from Gavin Lowe, "Testing for
Linearizability", CCPE 2017. To place an operation is to append it to the linearization being built. The
remaining operations form a doubly linked list, so placing one and undoing that take two assignments each.
Operations with a known outcome are required, and indeterminate ones are optional.

Further pruning rules, none of which loses a valid order:

- A read-only operation is placed as soon as it is legal, without branching: it changes nothing, so any order
  that places it later can place it here.
- Optional operations are tried last. Of those with equal effects, only the earliest invoked is tried, because
  it can go wherever the others can.
- After an optional operation, an operation that was legal before it too is skipped if it reaches the same
  state without the optional one, or with the two swapped. That alternative is also explored, and dominates.
  Two optional operations that commute are tried in one order only.
- An optional operation is tried only if it, or others after it, may enable a candidate operation
  (`DataType.goals`).
- A failed configuration also fails with more optional operations used up.
- A state that is still needed and cannot recur is not left early, and a monotonic state must not outgrow a
  needed value (`lookahead`).
- A read of an appended-to string reveals the order of the appends (`appends`).
- If only one operation can come next, it is placed without creating a configuration.
"""

import enum
import hashlib
import sys
from typing import Any

import msgspec

from comity.checkers.datatypes import REFUSED, Goal, Step, Use
from comity.checkers.history import Operation
from comity.checkers.linearizability.appends import append_pruner_of
from comity.checkers.linearizability.lookahead import Lookahead
from comity.checkers.linearizability.problem import NEVER, Problem
from comity.checkers.verdict import Limits

LIMIT_CHECK_INTERVAL = 1024
"""The number of configurations visited between checks of the time and memory limits."""
MAX_FORCED_STEPS = 64
"""The most operations placed in a row, each as the only choice, before a configuration is created anyway."""
MAX_UNHASHED_LENGTH = 200
"""A string state longer than this is cached as a digest."""
CONFIGURATION_BYTES = 250
"""Approximate memory per cached configuration, excluding its state and bit set."""


class StopReason(enum.Enum):
    """Why a search ended: a linearization was found, none exists, or a limit was reached."""

    FOUND = "found"
    NONE = "none"
    """The search was exhaustive and found no linearization."""
    TIME = "time limit"
    STATES = "limit on cached states"
    MEMORY = "memory limit"


class SearchResult(msgspec.Struct, frozen=True):
    """The result of a linearizability search."""

    stop_reason: StopReason
    furthest_event: int
    """The history before this event index is linearizable, however the search ended."""
    nodes: int
    """Number of configurations visited."""
    states: int
    """Number of configurations cached as failed."""
    order: tuple[Operation, ...] = ()
    """The longest valid partial order, if it was requested and no full order was found."""
    impossible_operation: Operation | None = None
    """An operation that needs a state which nothing in the history produces, if that caused the failure."""


class _Frame(msgspec.Struct, gc=False):
    """A search stack frame: a configuration (the linearized operations and the resulting state), its undo
    information and its untried choices.

    `horizon` is the earliest completion among the operations not yet linearized: only operations invoked
    before it can come next. `depth` is the length of the partial linearization.
    """

    state: Any
    first_unplaced: int
    placed_mask: int
    """Bit i is set if the required operation at position `first_unplaced + i` is linearized."""
    used_optional: int
    """The bit set of the linearized optional operations, by position."""
    horizon: int
    depth: int
    options: list[tuple[int, Any]]
    """The untried choices as (operation, state after it); the last is tried first. The operation is a
    required one's position, or `-1 - group` for an optional one.
    """
    optional_tried: bool
    """True if no optional operations remain to be added to `options`."""
    state_before_optional: Any
    """If an optional operation (at position `last_optional`) led here, the state before it; otherwise
    `REFUSED`.
    """
    last_optional: int
    candidates: list[int]
    """The positions of the required operations that real time allows to come next."""


def search(
    problem: Problem,
    limits: Limits,
    deadline_ns: int | None,
    furthest_from: int = NEVER,
    ahead: bool = True,
) -> SearchResult:
    """Search for a linearization of all required operations of `problem`, using optional ones as needed.

    The best partial order that reaches event `furthest_from` is recorded. `ahead` enables lookahead pruning;
    without it the search fails at the offending operation itself, which is slower but easier to explain.
    """
    return _Search(problem, limits, deadline_ns, furthest_from, ahead).run()


class _Search:
    """One backtracking search for a linearization of the operations on one object."""

    def __init__(
        self, problem: Problem, limits: Limits, deadline_ns: int | None, furthest_from: int, ahead: bool
    ) -> None:
        self.problem = problem
        self.limits = limits
        self.deadline_ns = deadline_ns
        self.furthest_from = furthest_from
        """Only partial orders that reach this event index are candidates for `best_order`."""
        self.use_lookahead = ahead
        count = len(problem.required)
        self.count = count
        """The number of required operations."""
        self.steps = [action.step for action in problem.actions]
        """The state transition function of each required operation."""
        self.observes = [action.observes for action in problem.actions]
        """For each required operation, True if it is read-only."""
        self.invoked = [*problem.invoked, NEVER]
        self.returned = problem.returned
        self.goals = problem.data_type.goals(problem.required, problem.optional) if problem.optional else None
        """For each required operation, its pruning predicate (`DataType.goals`)."""
        self.lookahead = _lookahead_of(problem)
        self.append_pruner = None if self.lookahead is None else append_pruner_of(problem, self.lookahead)
        # Circular doubly linked list of the remaining operations, in invocation order. `count` is the
        # sentinel.
        self.following = [*range(1, count + 1), 0]
        self.preceding = [count, *range(count)]
        self.used_per_group = [0] * len(problem.same_effect_groups)
        """The number of linearized optional operations in each group of equal effects."""
        # The partial linearization: a required operation's position, or -1 - group for an optional one.
        self.order: list[int] = []
        self.placed_count = 0
        self.failed_configurations: dict[tuple[int, int, Any], list[int]] = {}
        """Maps (first_unplaced, placed_mask, state) to the `used_optional` sets with which it failed."""
        self.states = 0
        """The number of configurations cached as failed."""
        self.bytes = 0
        """The estimated memory use of `failed_configurations`."""
        self.nodes = 0
        """The number of configurations visited."""
        self.furthest_event = -1
        self.best_order: tuple[int, ...] = ()
        self.best_score = (-1, -1, 0)
        """The (horizon, required operations placed, -depth) of `best_order`; higher is better."""

    # -- placing and undoing

    def place_required(self, place: int) -> None:
        """Append the required operation at position `place` to the partial linearization."""
        left, after = self.preceding[place], self.following[place]
        self.following[left] = after
        self.preceding[after] = left
        self.order.append(place)
        self.placed_count += 1
        if self.lookahead is not None:
            self.lookahead.place_required(place)

    def undo_to(self, depth: int) -> None:
        """Shorten the partial linearization to `depth` operations."""
        order, following, preceding, taken = self.order, self.following, self.preceding, self.used_per_group
        lookahead = self.lookahead
        while len(order) > depth:
            item = order.pop()
            if item >= 0:
                following[preceding[item]] = item
                preceding[following[item]] = item
                self.placed_count -= 1
                if lookahead is not None:
                    lookahead.unplace_required(item)
            else:
                group = -1 - item
                taken[group] -= 1
                if lookahead is not None:
                    lookahead.unplace_optional(self.problem.same_effect_groups[group][taken[group]])

    # -- one configuration

    def enter_configuration(
        self, state: Any, low: int, mask: int, used: int, before: Any = REFUSED, last: int = 0
    ) -> _Frame:
        """Place all forced operations from this configuration on, and return a frame with the remaining
        choices.

        Every position below `low` is placed and `low` is not; bit i of `mask` is set if position `low + i`
        is. If an optional operation led here, `last` is its position and `before` the preceding state;
        otherwise `before` is `REFUSED`.
        """
        following, order, lookahead, appends = self.following, self.order, self.lookahead, self.append_pruner
        invoked, returned, steps, observes = self.invoked, self.returned, self.steps, self.observes
        end = self.count
        forced = 0
        while True:
            horizon = NEVER
            first = -1
            window: list[int] = []
            depth = len(order)
            place = following[end]
            unseen = None
            if appends is not None and appends.is_unobservable(state):
                state, unseen = appends.placeholder, appends.is_never_read
            while invoked[place] < horizon:
                after = following[place]
                if (observes[place] and steps[place](state) is not REFUSED) or (unseen and unseen[place]):
                    self.place_required(place)
                    place = after
                    continue
                window.append(place)
                if returned[place] < horizon:
                    horizon = returned[place]
                    first = place
                place = after
            if len(order) > depth:
                before = REFUSED
                for done in order[depth:]:
                    if done == low:
                        low, mask = _normalize(low, mask | 1)
                    else:
                        mask |= 1 << (done - low)
            held = 0
            if lookahead is not None:
                if lookahead.has_overshot(state, window):
                    return _Frame(state, low, mask, used, horizon, len(order), [], True, before, last, window)
                held = lookahead.pinned_by(state)
            aim = None if appends is None else appends.required_extension(state)
            options: list[tuple[int, Any]] = []
            for place in window:
                if observes[place]:
                    continue
                next_state = steps[place](state)
                if next_state is REFUSED:
                    continue
                if held and next_state != state and not self.may_leave_state(held, place, state):
                    continue
                if appends is not None and appends.is_dead_end(place, aim, next_state):
                    continue
                if before is not REFUSED and self.is_optional_redundant(
                    steps[place], next_state, before, last
                ):
                    continue
                options.append((place, next_state))
            if len(options) != 1 or forced >= MAX_FORCED_STEPS or (not held and self.has_optional(horizon)):
                break
            forced += 1
            place, state = options[0]
            self.place_required(place)
            low, mask = _normalize(low, mask | 1 << (place - low))
            before = REFUSED
        if len(options) > 1:
            self.sort_options(options, first, state)
        depth = len(order)
        return _Frame(state, low, mask, used, horizon, depth, options, held > 0, before, last, window)

    def may_leave_state(self, held: int, place: int, state: Any) -> bool:
        """Return True if the operation at `place` may change `state` because it is the only remaining
        operation that needs it. `held` is the number of remaining operations that do.
        """
        return held == 1 and self.lookahead is not None and self.lookahead.needs(place, state)

    def is_optional_redundant(self, step: Step, target: Any, before: Any, last: int) -> bool:
        """Return True if `step` also gets from state `before` to `target` when the optional operation `last`
        is omitted, or is applied after `step` instead of before it.
        """
        without = step(before)
        if without is REFUSED or without == target:
            return without is not REFUSED
        return bool(self.problem.optional_actions[last].step(without) == target)

    def sort_options(self, options: list[tuple[int, Any]], first: int, state: Any) -> None:
        """Sort `options` with the most promising last: those that enable operation `first`, then by earliest
        completion.
        """
        returned = self.returned
        options.sort(key=lambda option: -returned[option[0]])
        step = self.steps[first]
        if step(state) is REFUSED:
            options.sort(key=lambda option: step(option[1]) is not REFUSED)

    def has_optional(self, horizon: int) -> bool:
        """Return True if an unused indeterminate operation was invoked before `horizon`."""
        optional, taken = self.problem.optional, self.used_per_group
        for group, members in enumerate(self.problem.same_effect_groups):
            if taken[group] == len(members):
                continue
            if optional[members[taken[group]]].invoked < horizon:
                return True
            if not taken[group]:
                # Groups are sorted by first invocation, so the remaining ones start even later.
                return False
        return False

    def optional_options(self, frame: _Frame) -> list[tuple[int, Any]]:
        """Return the indeterminate operations worth trying from `frame`, each as (-1 - the index of its group
        of equal effects, next state).
        """
        problem, taken, state = self.problem, self.used_per_group, frame.state
        options: list[tuple[int, Any]] = []
        helps: list[Goal] | None = None
        if self.goals is not None:
            helps = self.open_goals(frame)
            if not helps:
                return []
        for group, members in enumerate(problem.same_effect_groups):
            if taken[group] == len(members):
                continue
            place = members[taken[group]]
            if problem.optional[place].invoked >= frame.horizon:
                if not taken[group]:
                    break
                continue
            step = problem.optional_actions[place].step
            after = step(state)
            if after is REFUSED or after == state:
                continue
            if frame.state_before_optional is not REFUSED:
                without = step(frame.state_before_optional)
                if without == after:
                    continue
                swaps = without is not REFUSED and place < frame.last_optional
                if swaps and problem.optional_actions[frame.last_optional].step(without) == after:
                    continue
            if self.append_pruner is not None and self.append_pruner.is_unobservable(after):
                continue
            if helps is not None and not any(goal(after) for goal in helps):
                continue
            options.append((-1 - group, after))
        options.reverse()
        if self.lookahead is not None:
            wanted = self.lookahead.is_promising
            options.sort(key=lambda option: wanted(option[1]))
        return options

    def open_goals(self, frame: _Frame) -> list[Goal]:
        """Return the pruning predicates (`DataType.goals`) of the operations that could come next and that an
        indeterminate operation could enable.

        An operation is skipped if it is already legal and its effect does not depend on the state.
        """
        assert self.goals is not None
        found: list[Goal] = []
        for place in frame.candidates:
            goal = self.goals[place]
            if goal is None:
                continue
            overwrites = self.lookahead is not None and self.lookahead.overwrites[place]
            if not overwrites or self.steps[place](frame.state) is REFUSED:
                found.append(goal)
        return found

    # -- main loop

    def run(self) -> SearchResult:
        """Run the depth-first search with an explicit stack."""
        if self.lookahead is not None:
            for place in self.lookahead.impossible_operations(self.problem.initial):
                return SearchResult(StopReason.NONE, -1, 0, 0, (), self.problem.required[place])
        if not self.use_lookahead:
            self.lookahead = self.append_pruner = None
        stack: list[_Frame] = []
        frame = self.enter_configuration(self.problem.initial, 0, 0, 0)
        while True:
            if self.placed_count == self.count:
                return self.build_result(StopReason.FOUND, NEVER)
            self.nodes += 1
            if self.nodes % LIMIT_CHECK_INTERVAL == 0:
                limit = self.over_limit(len(stack))
                if limit is not None:
                    return self.build_result(limit, max(self.furthest_event, frame.horizon))
            if self.known_to_fail(frame):
                frame.options = []
                frame.optional_tried = True
            stack.append(frame)
            entered = self.take_next_choice(frame)
            while entered is None:
                self.record_dead_end(frame)
                stack.pop()
                if not stack:
                    return self.build_result(StopReason.NONE, self.furthest_event)
                if self.states >= self.limits.states:
                    return self.build_result(StopReason.STATES, self.furthest_event)
                frame = stack[-1]
                self.undo_to(frame.depth)
                entered = self.take_next_choice(frame)
            frame = entered

    def take_next_choice(self, frame: _Frame) -> _Frame | None:
        """Apply the next untried choice of `frame` and return the resulting frame, or None if none
        is left.
        """
        if not frame.options:
            if frame.optional_tried:
                return None
            frame.optional_tried = True
            frame.options = self.optional_options(frame)
            if not frame.options:
                return None
        item, state = frame.options.pop()
        if item < 0:
            self.order.append(item)
            group = -1 - item
            member = self.problem.same_effect_groups[group][self.used_per_group[group]]
            self.used_per_group[group] += 1
            if self.lookahead is not None:
                self.lookahead.place_optional(member)
            return self.enter_configuration(
                state,
                frame.first_unplaced,
                frame.placed_mask,
                frame.used_optional | 1 << member,
                frame.state,
                member,
            )
        self.place_required(item)
        low, mask = _normalize(frame.first_unplaced, frame.placed_mask | 1 << (item - frame.first_unplaced))
        return self.enter_configuration(state, low, mask, frame.used_optional)

    def known_to_fail(self, frame: _Frame) -> bool:
        """Return True if this configuration has already failed with a subset of its optional operations."""
        if not self.failed_configurations:
            return False
        earlier = self.failed_configurations.get(
            (frame.first_unplaced, frame.placed_mask, _cache_key(frame.state))
        )
        return earlier is not None and any(used & ~frame.used_optional == 0 for used in earlier)

    def record_dead_end(self, frame: _Frame) -> None:
        """Cache the exhausted configuration `frame` as failed, and record how far it got."""
        if frame.horizon >= self.furthest_from:
            # Prefer orders with the most required operations and the fewest optional ones.
            merit = (frame.horizon, self.placed_count, -frame.depth)
            if merit > self.best_score:
                self.best_score = merit
                self.best_order = self.resolved_order(frame.depth)
        self.furthest_event = max(self.furthest_event, frame.horizon)
        if self.known_to_fail(frame):
            return
        key = (frame.first_unplaced, frame.placed_mask, _cache_key(frame.state))
        self.failed_configurations.setdefault(key, []).append(frame.used_optional)
        self.states += 1
        self.bytes += CONFIGURATION_BYTES + frame.placed_mask.bit_length() // 8 + sys.getsizeof(key[2])

    def resolved_order(self, depth: int) -> tuple[int, ...]:
        """Return the first `depth` entries of the partial order. An optional operation is encoded as `-1 -
        position` instead of by its group.
        """
        counts = [0] * len(self.used_per_group)
        named: list[int] = []
        for item in self.order[:depth]:
            if item >= 0:
                named.append(item)
            else:
                group = -1 - item
                named.append(-1 - self.problem.same_effect_groups[group][counts[group]])
                counts[group] += 1
        return tuple(named)

    def over_limit(self, frames: int) -> StopReason | None:
        """Return the time or memory limit that has been reached, if any. `frames` is the depth of
        the stack.
        """
        if self.deadline_ns is not None and self.limits.clock_ns() >= self.deadline_ns:
            return StopReason.TIME
        if self.bytes + frames * CONFIGURATION_BYTES >= self.limits.memory_bytes:
            return StopReason.MEMORY
        return None

    def build_result(self, ending: StopReason, reached: int) -> SearchResult:
        order = tuple(
            self.problem.required[item] if item >= 0 else self.problem.optional[-1 - item]
            for item in self.best_order
        )
        return SearchResult(ending, reached, self.nodes, self.states, order)


def _lookahead_of(problem: Problem) -> Lookahead | None:
    """Build the lookahead tables, or return None if the data type does not implement `use`."""
    uses: list[Use] = []
    for operation in (*problem.required, *problem.optional):
        use = problem.data_type.use(operation)
        if use is None:
            return None
        uses.append(use)
    count = len(problem.required)
    return Lookahead(uses[:count], uses[count:])


def _cache_key(state: Any) -> Any:
    """Return the cache key of a state: the state itself, or a 128-bit digest of a long string."""
    if isinstance(state, str) and len(state) > MAX_UNHASHED_LENGTH:
        return hashlib.blake2b(state.encode("utf-8", "surrogatepass"), digest_size=16).digest()
    return state


def _normalize(low: int, mask: int) -> tuple[int, int]:
    """Normalize the set of linearized operations so that `low` is the lowest position not in it. Bit i of
    `mask` stands for position `low + i`.
    """
    if mask & 1:
        run = (~mask & (mask + 1)).bit_length() - 1
        return low + run, mask >> run
    return low, mask
