"""Decides when a cutover from Redis has every write, so that clients may move to comity.

The import is a replica of each Redis master. It applies the master's stream of writes to a local *copy*, and
*reports* what has changed there to its caller, which sends it on to comity. A *probe* asks every master where
its stream ends now. A cutover blocks writes on the masters, or has the operator stop the writers, and then
takes a probe: the *mark*. A change that is unreported at the end is lost, unless it is an expiry, which
comity repeats by itself.

Reaching the mark is not enough, for these reasons:

- A client may still write. Such a *late write*, after the mark, fails the cutover. To see it, the copies
  must also reach a second, fresh probe.
- A failover replaces a stream, so that its mark may never be reached. The fresh probe then stands in for it.
- Some commands cannot be replayed exactly. The keys that they touched are *doubtful*, and are read from the
  masters once nothing changes them any more.
- In a Redis cluster, a key that moves between masters looks deleted for a while. So a deletion is *held*
  back until the copies reach a later *survey*, which *releases* it. A survey is a probe at which the masters
  agreed on the *layout*, that is, on which of them has each slot. The layout also decides from which copy a
  key is read, but a new one is *adopted* for that only once the copies have caught up.
- A master that restarts forgets its block, and could accept writes after the end.

An *attempt* passes through `Stage` in order. If a stage is not satisfied, the attempt is over: the caller
collects the reports, and begins another. That one repeats every check, because the source may have changed
meanwhile. Only `State` is carried over.

Nothing here reads a socket or the clock, so a test can enumerate the situations. `PsyncSource.confirm_end`
observes, calls `step`, and performs the action that it returns.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto


class Stage(Enum):
    """What an attempt is waiting for."""

    UNMARKED = auto()
    """The masters have yet to reply to the probe that becomes the mark."""
    CATCHING_UP = auto()
    """The copies have yet to reach the mark, or have changes to report."""
    CONFIRMING = auto()
    """The copies have yet to reach the fresh probe."""
    REREADING = auto()
    """`Action.REREAD` has yet to return. Once it has succeeded, later attempts skip this stage."""
    AWAITING_DELETIONS = auto()
    """The held deletions, and any other change that this attempt has found, have yet to be reported."""
    CHECKING_BLOCK = auto()
    """The masters have yet to show that they still reject writes."""
    ENDED = auto()
    """Nothing is missing."""


class Action(Enum):
    """What the caller of `step` does next. The last three end the attempt."""

    CONTINUE = auto()
    """Nothing but the next step."""
    MARK = auto()
    """Take the mark."""
    PROBE = auto()
    """Discover the layout, take the fresh probe, and apply what has arrived."""
    APPLY = auto()
    """Wait briefly for the streams, and apply what has arrived."""
    REREAD = auto()
    """Read the doubtful keys, and apply what has arrived."""
    CHECK_BLOCK = auto()
    """Test the block on each master, if the cutover has set one. A lifted block raises an error."""
    RETRY = auto()
    """Report the changes, and then make another attempt."""
    FAIL = auto()
    """Give up the cutover, because of a late write."""
    FINISH = auto()
    """Declare the end."""


class Outcome(Enum):
    """The result of an action."""

    DONE = auto()
    FAILED = auto()
    """A master could not be asked."""
    REPLACED_KEYS = auto()
    """`Action.REREAD` has found doubtful keys, whose values must now be reported."""


@dataclass(frozen=True)
class State:
    """The progress since a cutover asked for the mark."""

    stage: Stage = Stage.UNMARKED
    has_reread: bool = False
    last_survey: int | None = None
    """The number of the survey that releases the last deletions that matter, once it is known. A key that
    goes missing later has expired or moved. To wait for those too could take for ever.
    """


@dataclass(frozen=True, kw_only=True)
class Observed:
    """The situation after the previous action."""

    outcome: Outcome
    """That of the previous action, or DONE at the start of an attempt."""
    is_marked: bool
    late_writes_to: str
    """The address of a master whose stream has a late write, or ""."""

    # What is unreported
    has_changed_keys: bool
    has_changed_databases: bool
    """Whether a whole database may have changed, as after a flush or a new snapshot."""
    has_losses: bool
    """Whether something was found that cannot be imported, of which the operator must learn."""

    # Since the mark
    has_reached_mark: bool
    has_failed_over: bool
    """Whether a marked stream has been replaced, or its master has left."""

    # Since this attempt's fresh probe. All are False before it.
    has_reached_probe: bool
    is_out_of_time: bool
    had_same_layout: bool
    """Whether that probe found exactly the marked streams, and a layout that was already adopted."""
    has_changed_libraries: bool
    """Whether the libraries of Redis functions have changed. They are not among the reported changes, so
    the caller needs a pause between attempts to read them.
    """

    # Deletions
    is_layout_settled: bool
    """Whether the masters agree on the layout, and it is adopted."""
    next_survey: int
    """The number of the survey that would release a key that goes missing now."""
    awaited_survey: int | None
    """The number of the survey that the oldest held deletion awaits, or None if none is held. It is 0, and
    so always matters, while a whole database is held.
    """


Step = tuple[State, Action]


def new_attempt(state: State) -> State:
    """Return the state in which the next attempt begins, however the previous one has ended."""
    return state if state.stage is Stage.UNMARKED else replace(state, stage=Stage.CATCHING_UP)


def step(state: State, observed: Observed) -> Step:
    """Return the next state, and what to do before the next step.

    A failed action ends the attempt at once. So in REREADING and CHECKING_BLOCK, the action with which the
    stage was entered has succeeded.
    """
    if observed.is_marked and observed.late_writes_to:
        return new_attempt(state), Action.FAIL
    if observed.outcome is Outcome.FAILED:
        return _retry(state)
    match state.stage:
        case Stage.UNMARKED:
            if not observed.is_marked:
                return state, Action.MARK
            return replace(state, stage=Stage.CATCHING_UP), Action.CONTINUE
        case Stage.CATCHING_UP:
            return _catch_up(state, observed)
        case Stage.CONFIRMING:
            return _confirm(state, observed)
        case Stage.REREADING:
            state = replace(state, has_reread=True)
            if observed.outcome is Outcome.REPLACED_KEYS:
                return _retry(state)
            return replace(state, stage=Stage.AWAITING_DELETIONS), Action.CONTINUE
        case Stage.AWAITING_DELETIONS:
            return _await_deletions(state, observed)
        case Stage.CHECKING_BLOCK | Stage.ENDED:
            return replace(state, stage=Stage.ENDED), Action.FINISH


def _retry(state: State) -> Step:
    return new_attempt(state), Action.RETRY


def _catch_up(state: State, observed: Observed) -> Step:
    if observed.has_changed_keys or observed.has_changed_databases or observed.has_losses:
        return _retry(state)
    if not (observed.has_reached_mark or observed.has_failed_over):
        return _retry(state)
    return replace(state, stage=Stage.CONFIRMING), Action.PROBE


def _confirm(state: State, observed: Observed) -> Step:
    if not observed.has_reached_probe:
        return _retry(state) if observed.is_out_of_time else (state, Action.APPLY)
    if not state.has_reread:
        return replace(state, stage=Stage.REREADING), Action.REREAD
    return replace(state, stage=Stage.AWAITING_DELETIONS), Action.CONTINUE


def _await_deletions(state: State, observed: Observed) -> Step:
    # `_catch_up` saw nothing unreported, so any changed key has changed during this attempt. With the same
    # layout, the copies were past the mark by then, and the key has expired: a write would have been late.
    # After a failover or a move of slots, the change may instead be a write from before the mark.
    may_lack_writes = observed.has_changed_keys and not observed.had_same_layout
    if may_lack_writes or observed.has_changed_databases or not observed.is_layout_settled:
        return _retry(replace(state, last_survey=None))  # More deletions that matter may follow.
    last_survey = state.last_survey or observed.next_survey  # Surveys are numbered from 1.
    state = replace(state, last_survey=last_survey)
    if observed.awaited_survey is not None and observed.awaited_survey <= last_survey:
        return _retry(state)
    if observed.has_losses or observed.has_changed_libraries:
        return _retry(state)
    return replace(state, stage=Stage.CHECKING_BLOCK), Action.CHECK_BLOCK
