"""OBJECT IDLETIME and FREQ in a run on a replica. Only its writes are replicated, so it may use what that
replica tracks for eviction.
"""

from collections.abc import Callable

from comity.store.machine.access_tracker import INSPECTING, AccessTracker, asks_for_usage
from comity.store.scripts.overlay import Overlay


def call_with_usage[Reply](
    call: Callable[[list[bytes]], Reply], tracker: AccessTracker, overlay: Overlay, words: list[bytes]
) -> Reply | bytes:
    """Run a command. Keep the keys that it only inspects apart from those that the request has used."""
    if words[0].upper() not in INSPECTING:
        return call(words)
    touched = overlay.touched_keys
    unused = {word for word in words[1:] if word not in touched}
    reply = call(words)
    overlay.inspected_keys |= unused & touched
    touched -= unused
    if asks_for_usage(words) and isinstance(reply, bytes):
        if words[2] not in unused:
            tracker.record_local(words[2:])
        return tracker.usage_reply(words, reply, overlay.cell)
    return reply
