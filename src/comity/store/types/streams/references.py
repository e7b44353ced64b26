"""Deleting stream entries with regard to consumer groups: XDELEX, XACKDEL and trimming.

KEEPREF leaves a deleted entry in the groups' pending lists, and DELREF removes it from them. ACKED deletes
only entries that every group has read and acknowledged.
"""

from itertools import groupby

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.command import ONE_KEY, command
from comity.store.compat.arguments import integer_at_least, syntax_error
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.state.context import CommandContext
from comity.store.types.elements import LOOKUPS_PER_VISIT, charge_removal, check_removal
from comity.store.types.streams.pel import STEP_IDS, PendingEntries, in_steps
from comity.store.types.streams.state import LAST_ID, ZERO_ID, metadata_of, parse_id, stream
from comity.store.values.value import STREAM, Value

KEEPREF, DELREF, ACKED = POLICIES = b"KEEPREF", b"DELREF", b"ACKED"

NOT_FOUND, DELETED, STILL_REFERENCED = -1, 1, 2
"""The result codes for each ID."""


class References:
    """The references that the consumer groups of a writable stream hold to its entries."""

    def __init__(self, value: Value) -> None:
        groups = metadata_of(value).groups.values()
        self.pending_lists = [PendingEntries(value, group) for group in groups]
        self.last_read_by_all = min([group.last for group in groups], default=LAST_ID)
        """The lowest of the groups' last delivered IDs. Some group has yet to read any later entry."""

    def __contains__(self, place: bytes) -> bool:
        """Return True if some group has not yet read the ID `place`, or has not acknowledged it."""
        return place > self.last_read_by_all or any(place in pending for pending in self.pending_lists)

    def remove(self, place: bytes) -> bool:
        """Remove an ID from every pending list, and return True if any had it."""
        return sum(pending.acknowledge(place) for pending in self.pending_lists) > 0


def trim_with_policy(value: Value, policy: bytes, count: int, end: int) -> tuple[int, int]:
    """Remove up to `count` of the first `end` entries under DELREF or ACKED, oldest first. Return the numbers
    of entries removed and of elements examined.
    """
    tree, references = value.trees[0], References(value)
    if not count:
        return 0, 0
    if policy == DELREF:
        last, examined = tree.at(count - 1)[0], 0
        for pending in references.pending_lists:
            places = list(pending.scan(None, ZERO_ID, last))
            examined += len(places)
            for some in in_steps(places):
                pending.acknowledge_all(list(filter(tree.lookup(some).__contains__, some)))
        value.trim(count, len(tree))
        return count, examined
    end = min(end, tree.rank(references.last_read_by_all + b"\0"))
    positions: list[int] = []
    examined = 0
    while examined < end and len(positions) < count:
        # The step grows with the entries passed over, in case few are acknowledged.
        stop = min(end, examined + min(count + examined, STEP_IDS))
        places = tree.span_keys(examined, stop)
        held = {place for pending in references.pending_lists for place in pending.records(places)}
        positions += [position for position, place in enumerate(places, examined) if place not in held]
        examined = stop
    if len(positions) >= count:
        del positions[count:]
        examined = positions[-1] + 1
    if tree.is_batch(len(positions)):
        tree.remove_at(positions)
    else:
        runs = [list(run) for _, run in groupby(enumerate(positions), lambda each: each[1] - each[0])]
        for run in reversed(runs):
            tree.cut(run[0][1], run[-1][1] + 1)
    return len(positions), examined


def _parse(args: list[bytes], at: int) -> tuple[bytes, list[bytes]]:
    """Parse a policy and `IDS numids id...`, in any order, and return the policy and the unparsed IDs."""
    policy, ids = b"", []
    while at < len(args):
        option = args[at].upper()
        at += 1
        if option in POLICIES and not policy:
            policy = option
        elif option == b"IDS" and at < len(args):
            count = integer_at_least(args[at], b"ERR Number of IDs must be a positive integer", minimum=1)
            ids = args[at + 1 : at + 1 + count]
            if len(ids) < count:
                raise CommandError(b"ERR The `numids` parameter must match the number of arguments")
            at += 1 + count
        else:
            raise syntax_error()
    if not ids:
        raise CommandError(b"ERR IDS option is required")
    return policy or KEEPREF, ids


def _delete(ctx: CommandContext, args: list[bytes], group_name: bytes | None) -> bytes:
    """Delete entries. With a group, acknowledge them first, and skip those that are not pending in it."""
    found = stream(ctx, args[1])
    policy, ids = _parse(args, 2 if group_name is None else 3)
    if found is None or (group_name is not None and group_name not in found[1].groups):
        return array([number(NOT_FOUND)] * len(ids))
    places, metadata = [parse_id(text) for text in ids], found[1]
    charge_removal(ctx, check_removal(ctx, len(places) * len(metadata.groups) // LOOKUPS_PER_VISIT))
    value = ctx.for_update(args[1], STREAM)
    references, length = References(value), len(value.trees[0])
    own = None if group_name is None else PendingEntries(value, metadata.groups[group_name])
    results, changed, highest_deleted = [], False, metadata.deleted
    for place in places:
        if own is not None and not own.acknowledge(place):
            results.append(NOT_FOUND)
            continue
        changed |= own is not None
        if policy == ACKED and place in references:
            results.append(STILL_REFERENCED)
            continue
        changed |= policy == DELREF and references.remove(place)
        existed = value.trees[0].remove(place)
        if existed:
            changed, highest_deleted = True, max(highest_deleted, place)
        results.append(DELETED if existed or own is not None else NOT_FOUND)
    if changed:
        value.metadata = metadata._replace(deleted=highest_deleted)
        (ctx.save if len(value.trees[0]) < length else ctx.save_unwatched)(args[1], value)
    return array([number(result) for result in results])


def xdelex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XDELEX: remove entries of a stream, with a policy for the references of consumer groups."""
    return _delete(ctx, args, None)


def xackdel(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XACKDEL: acknowledge entries for a consumer group and remove them."""
    return _delete(ctx, args, args[2])


# fmt: off
_COMPLEXITY = "O(log N) for each ID and consumer group"
COMMANDS = (
    command(
        "XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id...", -5, "write fast removes unpredictable", xdelex,
        "stream", "8.2.0", "Remove entries of a stream, with a policy for the references of consumer groups",
        key=ONE_KEY, access=("RW delete",), complexity=_COMPLEXITY, min_format=WITH_REDIS_8_COMMANDS,
        event="xdel",
    ),
    command(
        "XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id...", -6, "write fast removes unpredictable",
        xackdel, "stream", "8.2.0", "Acknowledge entries for a consumer group and remove them", key=ONE_KEY,
        access=("RW update delete",), complexity=_COMPLEXITY, min_format=WITH_REDIS_8_COMMANDS, event="xdel",
    ),
)
# fmt: on
