"""The CLAIM option of XREADGROUP, which delivers idle pending entries before new ones."""

from __future__ import annotations

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.compat.replies import bulk
from comity.store.state.context import CommandContext
from comity.store.types.streams.pel import PendingEntries
from comity.store.types.streams.state import Consumer, Group, format_id, unpack
from comity.store.values.value import Value


def idle_ids(ctx: CommandContext, value: Value, group: Group, min_idle_ms: int, count: int) -> list[bytes]:
    """Return up to `count` (-1 for all) pending IDs that are idle and not deleted, the longest idle first."""
    pel = PendingEntries(value, group)
    places = pel.ids_of_group(
        ctx,
    )
    ctx.charge_visits(len(places))
    deliveries = ((pel.get(place)[1], place) for place in places)
    idle = sorted(
        (at_ms, place)
        for at_ms, place in deliveries
        if ctx.now_ms - at_ms >= min_idle_ms and place in value.trees[0]
    )
    return [place for _, place in (idle if count < 0 else idle[:count])]


def claim(
    ctx: CommandContext, value: Value, group: Group, consumer: Consumer, places: list[bytes]
) -> list[bytes]:
    """Transfer the pending entries with the IDs `places` to a consumer, and return their replies."""
    pel, replies = PendingEntries(value, group), []
    for place in places:
        _, at_ms, times = pel.get(place)
        replies.append(entry_with_history(place, value.trees[0].get(place), ctx.now_ms - at_ms, times))
        pel.deliver(place, consumer, ctx.now_ms, times + 1)
    return replies


def entry_with_history(place: bytes, fields: bytes, idle_ms: int = 0, deliveries: int = 0) -> bytes:
    """Encode an entry with its idle time and the number of its earlier deliveries."""
    shown = array([bulk(each) for each in unpack(fields)])
    return array([bulk(format_id(place)), shown, number(idle_ms), number(deliveries)])
