"""The JSON.* commands that change arrays."""

from typing import Any

from comity.formats.resp import array, integer
from comity.store.command import INSERT_ACCESS
from comity.store.compat import arguments
from comity.store.compat.arguments import arity_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.json import replies
from comity.store.types.json.access import (
    ADDS,
    LEGACY_ROOT,
    REMOVES,
    Targets,
    json_arguments,
    json_command,
    parse_path,
)
from comity.store.types.json.paths import Path


def _arrays(ctx: CommandContext, key: bytes, path: Path) -> Targets:
    targets = Targets(ctx, key, path, (list,))
    if path.is_legacy:
        targets.require_one(b"not an array")
    return targets


def _insert(ctx: CommandContext, args: list[bytes], index: int | None, texts: list[bytes]) -> bytes:
    """Insert values before `index`, or at the end, and return the new lengths."""
    path, values = parse_path(ctx, args[2]), json_arguments(ctx, texts)
    targets = _arrays(ctx, args[1], path)
    targets.document.check_insertion([depth + 1 for depth in targets.suitable.depths], values)

    def insert(elements: list[Any]) -> bytes:
        at = len(elements) if index is None else index
        if not -len(elements) <= at <= len(elements):
            raise CommandError(b"ERR index out of bounds")
        elements[at:at] = values
        return integer(len(elements))

    results = targets.edit(insert)
    targets.save()
    return targets.last(results) if path.is_legacy else array(results)


def arrappend(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRAPPEND: append values to arrays."""
    return _insert(ctx, args, None, args[3:])


def arrinsert(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRINSERT: insert values into arrays. A negative index counts from the end."""
    return _insert(ctx, args, arguments.integer(args[3]), args[4:])


def arrpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRPOP: remove and return an element of arrays. An index out of range means the nearest end."""
    rest, reply_format = args[2:], b""
    if len(rest) > 1 and rest[0].upper() == b"FORMAT":
        rest, reply_format = rest[2:], replies.parse_format(iter(rest[1:]), b"STRINGS")
        if ctx.protocol == 2:
            raise CommandError(replies.FORMAT_NEEDS_RESP3)
    if len(rest) > 2:
        raise arity_error(args[0])
    path = parse_path(ctx, rest[0] if rest else LEGACY_ROOT)
    index = arguments.integer(rest[1]) if len(rest) == 2 else -1
    if reply_format and path.is_legacy:
        raise CommandError(b"ERR Legacy paths are supported only with FORMAT STRINGS")
    targets = _arrays(ctx, args[1], path)
    work, has_elements = targets.document.work, any(targets.suitable.values)

    def pop(elements: list[Any]) -> bytes:
        if not elements:
            return ctx.null
        popped = elements.pop(max(-len(elements), min(index, len(elements) - 1)))
        return replies.expanded(work, popped, reply_format) if reply_format else bulk(work.text(popped))

    results = targets.edit(pop)
    if has_elements:
        targets.save()
    return targets.last(results) if path.is_legacy else array(results)


def arrtrim(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRTRIM: keep only the elements from start to stop of arrays, and return their new lengths."""
    path, start, stop = parse_path(ctx, args[2]), arguments.integer(args[3]), arguments.integer(args[4])
    targets = _arrays(ctx, args[1], path)

    def trim(elements: list[Any]) -> bytes:
        # Unlike in LTRIM, a stop before the first element means the first.
        last = max(0, len(elements) + stop) if stop < 0 else stop
        elements[:] = elements[start : min(last + 1, len(elements))]
        return integer(len(elements))

    results = targets.edit(trim)
    targets.save()
    return targets.last(results) if path.is_legacy else array(results)


# fmt: off
COMMANDS = (
    json_command(
        "JSON.ARRAPPEND key path json...", -4, ADDS, arrappend, summary="Append values to JSON arrays",
        access=INSERT_ACCESS,
    ),
    json_command(
        "JSON.ARRINSERT key path index json...", -5, ADDS, arrinsert,
        summary="Insert values into JSON arrays", access=INSERT_ACCESS,
    ),
    json_command(
        "JSON.ARRPOP key [FORMAT {STRINGS|EXPAND1|EXPAND}] [path [index]]", -2, f"{REMOVES} takes_work",
        arrpop, summary="Remove and return an element of JSON arrays", access=("RW access delete",),
    ),
    json_command(
        "JSON.ARRTRIM key path start stop", 5, REMOVES, arrtrim,
        summary="Keep only a range of the elements of JSON arrays", access=("RW delete",),
    ),
)
# fmt: on
