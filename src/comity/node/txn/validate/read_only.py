"""Validates scripts that have written nothing with a linearizable read, instead of a log entry.

The read starts after the scripts arrived. If it finds every key as they saw it, they take effect at that
moment. Unlike a log entry, a read does not advance the replicated clock to the time of the run, so this holds
only for results that do not depend on that time.
"""

from collections.abc import Callable

from comity.formats import resp
from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LogReplicaBase
from comity.replica import LINEARIZABLE
from comity.store.commands.two_phase import decode_versions_reply, encode_versions
from comity.store.scripts.effects import ANY_DELETION, Read, ignoring_deletions
from comity.store.scripts.overlay import Overlay
from comity.store.state.key_versions import WATCHED
from comity.store.values.value import Value


def can_validate(group: LogReplicaBase, overlay: Overlay, reads: list[Read]) -> bool:
    """Return whether `validate` can check the reads of a run that has just ended."""
    if overlay.has_fixed_format or overlay.listing_count or LINEARIZABLE not in group.guarantees.levels:
        return False
    below = overlay.underlying
    for key, version, deleted in reads:
        value, _, expires_ms = below.dirty.get(key) or below.load(key)
        if deleted == WATCHED or not (version or deleted == ANY_DELETION):
            return False  # WATCH has its own rules for what counts as a change.
        if expires_ms:
            return False
        if isinstance(value, Value) and (
            value.kind.has_idle_times or (value.kind.has_field_ttls and value.metadata)
        ):
            return False  # Its idle times or its fields change with the time.
    return True


def can_validate_last_request(group: LogReplicaBase, overlay: Overlay) -> bool:
    """Return `can_validate` for the request that has run last on an overlay."""
    keys = overlay.touched_keys & overlay.reads.keys()
    return can_validate(group, overlay, [ignoring_deletions(overlay.reads[key]) for key in keys])


def validate(group: LogReplicaBase, reads: list[Read], done: Callable[[bytes], None]) -> None:
    """Check that the reads are current, and pass `done` the reply that COMITY.EFFECTS would give."""

    def on_versions(replies: list[bytes]) -> None:
        if replies[0][:1] == b"-":
            done(replies[0])
            return
        found = zip(reads, decode_versions_reply(replies[0]), strict=False)
        done(resp.OK if all(read[1] == version for read, (version, _) in found) else resp.null_array(2))

    keys = [key for key, _, _ in reads] or [b""]
    submit(group, [encode_versions(group.context.catalogue_version, keys)], on_versions)
