"""The JSON.* commands that only read.

With a path that starts with `$`, a command replies for each match. With a legacy path, it replies for the
first match alone.
"""

from collections.abc import Callable, Sized
from typing import Any

from comity.formats.resp import array, integer
from comity.store.command import MULTI_SHARD_TIP, READ_ACCESS
from comity.store.compat import arguments
from comity.store.compat.arguments import arity_error
from comity.store.compat.replies import ZERO, bulk, joined_bulks
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import stepwise
from comity.store.types.json import documents, replies
from comity.store.types.json.access import (
    LEGACY_ROOT,
    NO_KEY,
    NO_MATCH,
    NO_PATH,
    ROOT_PATHS,
    WRONG_MATCH,
    Document,
    Work,
    json_argument,
    json_command,
    lookup,
    open_document,
    parse_path,
    path_argument,
)
from comity.store.types.json.paths import Path
from comity.store.types.json.stored import length_of, text_of
from comity.store.values.value import JSON_DOCUMENT, Value

_WHITESPACE_OPTIONS = (b"INDENT", b"NEWLINE", b"SPACE")
_TYPE_NAMES = {
    type(None): b"null",
    bool: b"boolean",
    int: b"integer",
    float: b"number",
    str: b"string",
    list: b"array",
    dict: b"object",
}
_DEBUG_HELP = (b"MEMORY <key> [path] - the size of a value as compact JSON text", b"HELP - this list")

# -- values


def get(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.GET: return the values at some paths as JSON text."""
    if len(args) == 2 or (len(args) == 3 and args[2] in ROOT_PATHS):
        value = lookup(ctx, args[1])
        if value is None:
            return ctx.null
        text = text_of(value)
        if len(args) == 3 and args[2] == b"$":
            return b"$%d\r\n[%b]\r\n" % (len(text) + 2, text)
        return b"$%d\r\n%b\r\n" % (len(text), text)
    texts, whitespace, reply_format = _parse_get(ctx, args)
    work = Work(ctx)
    named = {text: work.path(text) for text in texts}
    document = open_document(ctx, args[1], named[texts[0]] if len(named) == 1 else None, work)
    if document is None:
        return ctx.null
    if reply_format:
        found = (stepwise(ctx, document.find(named[text]).values) for text in texts)
        return array(
            [array([replies.expanded(work, value, reply_format) for value in each]) for each in found]
        )
    is_legacy = all(path.is_legacy for path in named.values())
    parts = []
    for name, path in named.items():
        if (part := _selected_text(document, path, is_legacy)) is None:
            raise CommandError(NO_PATH)
        parts.append(b"%b:%b" % (work.text(name.decode()), part) if len(texts) > 1 else part)
    text = b"{%b}" % b",".join(parts) if len(texts) > 1 else parts[0]
    return bulk(replies.formatted(work, text, *whitespace) if any(whitespace) else text)


def _parse_get(ctx: CommandContext, args: list[bytes]) -> tuple[list[bytes], list[bytes], bytes]:
    """Return the paths of JSON.GET, the values of `_WHITESPACE_OPTIONS`, and the format of the reply."""
    texts: list[bytes] = []
    whitespace, reply_format = dict.fromkeys(_WHITESPACE_OPTIONS, b""), b""
    words = iter(args[2:])
    for word in words:
        option = word.upper()
        if option in whitespace:
            if (following := next(words, None)) is None:
                raise arity_error(args[0])
            whitespace[option] = following
        elif option == b"FORMAT":
            if ctx.protocol == 2:
                raise CommandError(replies.FORMAT_NEEDS_RESP3)
            reply_format = replies.parse_format(words, b"STRING")
        elif option != b"NOESCAPE":  # Characters outside ASCII are never escaped.
            texts.append(word)
    return texts or [LEGACY_ROOT], list(whitespace.values()), reply_format


def _selected_text(document: Document, path: Path, only_first: bool) -> bytes | None:
    """Return the text of an array of all matches, or that of the first match if there is one."""
    work, values = document.work, document.find(path).values
    if only_first:
        return work.text(values[0]) if values else None
    if path.may_overlap:  # The whole text may be too long to make.
        return b"[%b]" % b",".join(map(work.text, stepwise(work.ctx, values)))
    return work.text(values)


def mget(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.MGET: return the values at a path in several documents. Other keys give null."""
    ctx.rows.expect(len(args))
    keys, path, work = args[1:-1], parse_path(ctx, args[-1]), Work(ctx)
    ctx.prefetch(keys)
    parts = []
    for key in keys:
        cell, text = ctx.cell(key), None
        if cell is not None and cell[VALUE].__class__ is Value and cell[VALUE].kind is JSON_DOCUMENT:
            text = text_of(cell[VALUE])
            if path.is_root:
                work.add_to_reply(len(text))
                text = text if path.is_legacy else b"[%b]" % text
            else:
                text = _selected_text(Document(work, text, path), path, path.is_legacy)
        parts.append(ctx.null if text is None else bulk(text))
    return array(parts)


# -- properties of values

Describe = Callable[[Work, Any], bytes | None]
"""Returns the reply for a match, or None if its type does not suit the command."""


def _describe(
    document: Document, path: Path, describe: Describe, wrong_type: bytes = b"", needs_match: bool = True
) -> bytes:
    """Return the reply for the matches of a path. With a legacy path, an unsuitable match is the error
    `wrong_type`, and no match is an error if `needs_match`.
    """
    work, values = document.work, document.find(path).values
    if not path.is_legacy:
        return array([describe(work, value) or work.ctx.null for value in stepwise(work.ctx, values)])
    if not values:
        if needs_match:
            raise CommandError(NO_PATH)
        return work.ctx.null
    reply = describe(work, values[0])
    if reply is None:
        raise CommandError(wrong_type)
    return reply


def _without_key(ctx: CommandContext, path: Path, error: bytes = NO_KEY) -> bytes:
    """Return null for a missing key if the path is a legacy one, and otherwise raise `error`."""
    if not path.is_legacy:
        raise CommandError(error)
    return ctx.null


def type_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.TYPE: return the types of values. RESP3 has the reply inside one more array."""
    path, reply = path_argument(ctx, args), ctx.null
    if document := open_document(ctx, args[1], path):
        reply = _describe(document, path, lambda _, value: bulk(_TYPE_NAMES[type(value)]), needs_match=False)
    return reply if ctx.protocol == 2 else array([reply])


def _string_length(work: Work, value: Any) -> bytes | None:
    if value.__class__ is not str:
        return None
    work.encode(len(value))
    return integer(len(value.encode()))


def strlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.STRLEN: return the lengths of strings, in bytes."""
    path = path_argument(ctx, args)
    if document := open_document(ctx, args[1], path):
        return _describe(document, path, _string_length, WRONG_MATCH % b"string")
    return _without_key(ctx, path)


def _length_of(kind: type[Sized]) -> Describe:
    return lambda _, value: integer(len(value)) if value.__class__ is kind else None


def arrlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRLEN: return the lengths of arrays."""
    path = path_argument(ctx, args)
    if document := open_document(ctx, args[1], path):
        return _describe(document, path, _length_of(list), NO_MATCH % b"not an array")
    return _without_key(ctx, path)


def objlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.OBJLEN: return the numbers of members of objects."""
    path = path_argument(ctx, args)
    if document := open_document(ctx, args[1], path):
        return _describe(document, path, _length_of(dict), WRONG_MATCH % b"object", needs_match=False)
    return _without_key(ctx, path, NO_MATCH % b"not an object")


def _member_names(work: Work, value: Any) -> bytes | None:
    if value.__class__ is not dict:
        return None
    work.visit(len(value))
    names = joined_bulks(list(map(str.encode, value)))
    work.add_to_reply(len(names))
    return b"*%d\r\n%b" % (len(value), names)


def objkeys(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.OBJKEYS: return the names of the members of objects."""
    path = path_argument(ctx, args)
    if document := open_document(ctx, args[1], path):
        return _describe(document, path, _member_names, NO_MATCH % b"not an object", needs_match=False)
    return _without_key(ctx, path)


def resp(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.RESP: return values as nested RESP arrays."""
    path = path_argument(ctx, args)
    document = open_document(ctx, args[1], path)
    return ctx.null if document is None else _describe(document, path, replies.as_nested_arrays)


def debug(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.DEBUG: return the sizes of values, or the help text."""
    subcommand = args[1].upper()
    if subcommand == b"HELP":
        return array([bulk(line) for line in _DEBUG_HELP])
    if subcommand != b"MEMORY":
        raise CommandError(b"ERR unknown subcommand - try `JSON.DEBUG HELP`")
    if len(args) < 3:
        raise arity_error(args[0])
    path, value = path_argument(ctx, args, 3), lookup(ctx, args[2])
    if value is None:
        return ZERO if path.is_legacy else array([])
    if path.is_root and path.is_legacy:
        return integer(length_of(value))
    document = Document(Work(ctx), text_of(value))
    return _describe(document, path, lambda work, found: integer(len(work.text(found))))


# -- searching arrays


def arrindex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.ARRINDEX: return the first position of a value in arrays, or -1."""
    if len(args) > 6:
        raise arity_error(args[0])
    path, wanted = parse_path(ctx, args[2]), json_argument(ctx, args[3])
    start, stop = [*map(arguments.integer, args[4:]), 0, 0][:2]
    document = open_document(ctx, args[1], path)
    if document is None:
        raise CommandError(NO_PATH)

    def position(work: Work, elements: Any) -> bytes | None:
        if elements.__class__ is not list:
            return None
        # As in RedisJSON, a start beyond the end means the last element, and a stop of 0 means no stop.
        span = range(len(elements))[min(start, len(elements) - 1) : stop or None]
        work.visit(len(span))
        found = (at for at in span if documents.are_equal(elements[at], wanted, work.visit))
        return integer(next(found, -1))

    return _describe(document, path, position, WRONG_MATCH % b"array")


_READ = "readonly unpredictable"

# fmt: off
COMMANDS = (
    json_command(
        "JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] [FORMAT {STRING|EXPAND1|EXPAND}] "
        "[path...]", -2, _READ, get, summary="Return values of a JSON document", access=READ_ACCESS,
    ),
    json_command(
        "JSON.MGET key... path", -3, _READ, mget, summary="Return values of several JSON documents",
        key=(1, -2, 1), access=READ_ACCESS, complexity="O(N) in the size of the documents",
        tips=MULTI_SHARD_TIP,
    ),
    json_command(
        "JSON.TYPE key [path]", -2, _READ, type_, summary="Return the types of JSON values",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.STRLEN key [path]", -2, _READ, strlen, summary="Return the lengths of JSON strings in bytes",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.ARRLEN key [path]", -2, _READ, arrlen, summary="Return the lengths of JSON arrays",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.ARRINDEX key path json [start [stop]]", -4, _READ, arrindex,
        summary="Return the first position of a value in JSON arrays", access=READ_ACCESS,
    ),
    json_command(
        "JSON.OBJLEN key [path]", -2, _READ, objlen, summary="Count the members of JSON objects",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.OBJKEYS key [path]", -2, _READ, objkeys, summary="Return the member names of JSON objects",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.RESP key [path]", -2, _READ, resp, summary="Return JSON values as nested RESP arrays",
        access=READ_ACCESS,
    ),
    json_command(
        "JSON.DEBUG subcommand key [path]", -2, _READ, debug,
        summary="MEMORY returns the sizes of JSON values as compact text", key=(2, 2, 1),
        access=READ_ACCESS,  # A filter in the path can test any value.
    ),
)
# fmt: on
