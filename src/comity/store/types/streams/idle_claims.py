"""The CLAIM option of XREADGROUP, which delivers idle pending entries before new ones."""

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.compat.replies import bulk
from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.large_sort import large_sorted
from comity.store.types.streams.pel import PendingEntries, in_steps
from comity.store.types.streams.state import Consumer, Group, format_id, unpack
from comity.store.values.value import Value


def idle_ids(ctx: CommandContext, value: Value, group: Group, min_idle_ms: int, count: int) -> list[bytes]:
    """Return up to `count` (-1 for all) pending IDs that are idle and not deleted, the longest idle first."""
    pel = PendingEntries(value, group)
    positions = pel.positions(None)
    ctx.charge_visits(check_count(ctx, len(positions)))
    times = {
        place: at_ms for place, (_, at_ms, _) in pel.deliveries(None, positions, ctx.now_ms - min_idle_ms)
    }
    idle = [
        (times[place], place)
        for some in in_steps(list(times))
        for place in filter(value.trees[0].lookup(some).__contains__, some)
    ]
    return [place for _, place in large_sorted(idle)[: None if count < 0 else count]]


def claim(
    ctx: CommandContext, value: Value, group: Group, consumer: Consumer, places: list[bytes]
) -> list[bytes]:
    """Transfer the pending entries with the IDs `places` to a consumer, and return their replies."""
    pel, replies = PendingEntries(value, group), {}
    for some in in_steps(large_sorted(places)) if pel.tree.is_batch(len(places)) else in_steps(places, 1):
        entries, records = value.trees[0].lookup(some), pel.records(some)
        for place, (_, at_ms, times) in records.items():
            replies[place] = entry_with_history(place, entries[place], ctx.now_ms - at_ms, times)
        pel.deliver_all(list(records), consumer, ctx.now_ms, [times + 1 for _, _, times in records.values()])
    return [replies[place] for place in places]


def entry_with_history(place: bytes, fields: bytes, idle_ms: int = 0, deliveries: int = 0) -> bytes:
    """Encode an entry with its idle time and the number of its earlier deliveries."""
    shown = array([bulk(each) for each in unpack(fields)])
    return array([bulk(format_id(place)), shown, number(idle_ms), number(deliveries)])
