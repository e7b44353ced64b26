"""Which clients may write to the cluster: all, none (a write block), or only a standby's follower.

The state is part of the catalogue. It belongs to one cluster, so no restore or import copies it.
"""

from __future__ import annotations

from msgspec.structs import replace

from comity.keyspaces.catalogue import Catalogue, KeyspaceError, WriteState

OPEN = WriteState()


def state_of(catalogue: Catalogue) -> WriteState:
    """Return the write state of a catalogue."""
    return catalogue.writes or OPEN


def with_state(catalogue: Catalogue, state: WriteState) -> Catalogue:
    """Return the catalogue with this write state: the same object, if it has that state already."""
    before = state_of(catalogue)
    if state == before:
        return catalogue
    if (state.is_blocked, state.follower) != (before.is_blocked, before.follower):
        state = replace(state, since=catalogue.version + 1)
    return replace(catalogue, writes=state)


def blocked(state: WriteState) -> WriteState:
    """Return the state with a write block. While it lasts, a promoted cluster may become a standby again."""
    return replace(state, is_blocked=True)


def claimed(state: WriteState, follower: str, source: str, wall_ms: int) -> WriteState:
    """Return the state of a standby of `source`. A new follower of the same source keeps the progress.

    Raises `KeyspaceError` for a promoted cluster, whose writes a restarted follower would otherwise undo.
    """
    if state.promoted_ms and not state.is_blocked:
        raise KeyspaceError(
            "this cluster was promoted; to discard its newer writes, first run COMITY.WRITES BLOCK"
        )
    if state.follower and state.source == source:
        return replace(state, follower=follower, is_blocked=False)
    return WriteState(since=state.since, follower=follower, source=source, claimed_ms=wall_ms)


def advanced(state: WriteState, follower: str, as_of_ms: int) -> WriteState:
    """Return the state after a report of progress, which counts only if it is from the current follower."""
    return replace(state, as_of_ms=max(state.as_of_ms, as_of_ms)) if follower == state.follower else state


def promoted(state: WriteState, as_of_ms: int, wall_ms: int) -> WriteState:
    """Return the state of a former standby. Any other state stays as it is."""
    if not state.follower:
        return state
    return replace(state, follower="", as_of_ms=max(state.as_of_ms, as_of_ms), promoted_ms=wall_ms)
