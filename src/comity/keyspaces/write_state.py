"""Which clients may write to the cluster: all, none (a write block), or only a standby's follower.

The state is part of the catalogue. It belongs to one cluster, so no restore or import copies it.
"""

from collections.abc import Collection

from msgspec import UNSET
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
    if _who_may_write(state) != _who_may_write(before):
        state = replace(state, since=catalogue.version + 1)
    return replace(catalogue, writes=state)


def _who_may_write(state: WriteState) -> object:
    return state.is_blocked, state.follower, state.spares_stores


def blocked(state: WriteState, source: str = "", spares_stores: bool = False) -> WriteState:
    """Return the state with a write block. While it lasts, a promoted cluster may become a standby again.

    A follower names its `source`, so that after a crash it can tell its own block from an operator's. A
    block that `spares_stores` does not weaken one that is in place.
    """
    is_sparing = spares_stores and not state.follower and (state.spares_stores or not state.is_blocked)
    state = replace(state, spares_stores=True if is_sparing else UNSET)
    return replace(state, is_blocked=True, source=state.source if was_claimed(state) else source)


def lifted(state: WriteState) -> WriteState:
    """Return the state without a write block."""
    source = state.source if was_claimed(state) else ""
    return replace(state, is_blocked=False, source=source, spares_stores=UNSET)


def was_claimed(state: WriteState) -> bool:
    """Return whether a cluster is or was a standby."""
    return bool(state.follower or state.promoted_ms)


def has_source(state: WriteState, url: str, ids: Collection[str]) -> bool:
    """Return whether a cluster is or was the standby of a source. The URL counts only if an ID is unknown."""
    return state.source_id in ids if state.source_id and any(ids) else state.source == url


def claimed(state: WriteState, follower: str, source: str, source_id: str, wall_ms: int) -> WriteState:
    """Return the state of a standby of `source`. A new follower of the same source keeps the progress.

    Raises `KeyspaceError` for a promoted cluster, whose writes a restarted follower would otherwise undo.
    """
    if state.promoted_ms and not state.is_blocked:
        raise KeyspaceError(
            "this cluster was promoted; to discard its newer writes, first run COMITY.WRITES BLOCK"
        )
    if state.follower and has_source(state, source, [source_id]):
        source_id = source_id or state.source_id
    else:
        state = WriteState(since=state.since, claimed_ms=wall_ms)
    return replace(state, follower=follower, source=source, source_id=source_id, is_blocked=False)


def advanced(state: WriteState, follower: str, as_of_ms: int) -> WriteState:
    """Return the state after a report of progress, which counts only if it is from the current follower."""
    return replace(state, as_of_ms=max(state.as_of_ms, as_of_ms)) if follower == state.follower else state


def promoted(state: WriteState, as_of_ms: int, wall_ms: int) -> WriteState:
    """Return the state of a former standby. Any other state stays as it is."""
    if not state.follower:
        return state
    as_of_ms = max(state.as_of_ms, as_of_ms)
    return replace(state, follower="", as_of_ms=as_of_ms, promoted_ms=wall_ms, shortfall="")
