"""Gives a map short revisions again, in steps of bounded size. Meanwhile it counts as being loaded.

Each name keeps its value, version and lease. Its two revisions become the short time at the start, plus their
rank among the revisions of all names. So they keep their order, on which etcd's locks and elections rest.
The history is freed first, and the empty tree `past` then holds the revisions that are to be ranked.
"""

from msgspec.structs import replace

from comity.store.types.revisioned import numbering
from comity.store.types.revisioned.layout import (
    ENTRY,
    FACTS_BYTES,
    NUMBER,
    POSITION_BYTES,
    Numbering,
    Renumbering,
    Stage,
)
from comity.store.types.revisioned.versions import STEP_BYTES, STEP_NAMES, RevisionedMap, each_item


def step(target: RevisionedMap) -> None:
    """Begin or continue. It has ended once `Header.renumbering` is None; on a short map, it does nothing."""
    header = target.header
    if header.renumbering is None:
        if header.numbering is Numbering.SHORT:
            return
        header.numbering, header.is_loading = Numbering.LONG, True
        target.jump()
        header.renumbering = Renumbering(numbering.short_time(target.ctx.now_ms) + 1)
    target.is_changed = True
    target.sweep(STEP_NAMES)
    if target.is_sweeping:
        return
    state = header.renumbering
    if state.stage is Stage.RANKING:
        state = _rank(target, state)
    if state.stage is Stage.REWRITING:
        state = _rewrite(target, state)
    header.renumbering = state
    if state.stage is Stage.CLEARING:
        _clear(target, state)


def _rank(target: RevisionedMap, state: Renumbering) -> Renumbering:
    end = min(len(target.index), state.done + STEP_NAMES)
    target.ctx.charge_visits(end - state.done)
    for entry in target.index.span_values(state.done, end):
        modified, _, created, _, _ = ENTRY.unpack(entry)
        target.past.put(NUMBER.pack(modified), b"")
        target.past.put(NUMBER.pack(created), b"")
    return replace(state, done=end) if end < len(target.index) else Renumbering(state.first, Stage.REWRITING)


def _rewrite(target: RevisionedMap, state: Renumbering) -> Renumbering:
    def renumbered(revision: int) -> int:
        return state.first + target.past.rank(NUMBER.pack(revision))

    versions = list(each_item(target.index, state.done, min(len(target.index), state.done + STEP_NAMES)))
    target.ctx.charge_visits(len(versions))
    done, size = state.done, 0
    for name, old in versions:
        modified, operation, created, version, lease = ENTRY.unpack(old)
        entry = ENTRY.pack(renumbered(modified), operation, renumbered(created), version, lease)
        data = target.log.get(old[:POSITION_BYTES] + name)[FACTS_BYTES:]
        target.log.drop(old[:POSITION_BYTES] + name)
        target.log.put(entry[:POSITION_BYTES] + name, entry[POSITION_BYTES:] + data)
        target.index.put(name, entry)
        done, size = done + 1, size + len(data)
        if size >= STEP_BYTES:
            break
    return replace(state, done=done) if done < len(target.index) else Renumbering(state.first, Stage.CLEARING)


def _clear(target: RevisionedMap, state: Renumbering) -> None:
    header = target.header
    ranked = target.past.span_keys(0, min(len(target.past), 2 * STEP_NAMES))
    target.ctx.charge_visits(len(ranked))
    for key in ranked:
        target.past.drop(key)
    if len(target.past):
        return
    header.abandoned, header.revision = header.revision, max(state.first, target.last_change)
    header.numbering, header.renumbering, header.is_loading = Numbering.SHORT, None, False
    target.jump()
    header.swept = None
    header.space = header.space and replace(header.space, samples=())
