"""The JSON.* commands that set, merge and remove values of any type."""

from typing import Any

from comity.formats.resp import OK, integer
from comity.store.command import UPDATE_ACCESS
from comity.store.compat.arguments import arity_error, syntax_error
from comity.store.compat.replies import ONE, ZERO
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError
from comity.store.payloads.batches import Normalized
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.elements import stepwise
from comity.store.types.json import documents, stored
from comity.store.types.json.access import (
    ADDS,
    LONG_TEXT_BYTES,
    REMOVES,
    ROOT_PATHS,
    SHORT_TEXT_BYTES,
    WRONG_TYPE,
    Document,
    Work,
    json_argument,
    json_command,
    lookup,
    open_existing,
    parse_path,
    path_argument,
    store,
)
from comity.store.types.json.paths import Matches, Path
from comity.store.values.value import JSON_DOCUMENT

ONLY_NEW, ONLY_EXISTING = b"NX", b"XX"
KEPT_ELEMENTS_PER_VISIT = 16
"""Passing this many elements of an array, to close its gaps, counts as visiting one."""

NOT_AT_ROOT = b"ERR new objects must be created at the root"
NOT_DEFINITE = b"ERR wrong static path: only a path of names and indexes can add a member"
NO_SUCH_INDEX = b"ERR array index out of range"

# -- setting


def set_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.SET: create or replace a document, or values in it. The key keeps its TTL."""
    if len(args) == 4 and args[2] in ROOT_PATHS:
        cell = ctx.cell(args[1])
        if cell is not None and (cell[VALUE].__class__ is bytes or cell[VALUE].kind is not JSON_DOCUMENT):
            raise CommandError(WRONG_TYPE)
        text = args[3]
        text = bytes(text) if text.__class__ is Normalized else documents.render(json_argument(ctx, text))
        ctx.put(args[1], stored.from_text(ctx, text), cell[EXPIRES_MS] if cell else 0)
        return OK
    condition = _parse_options(args[4:], (ONLY_NEW, ONLY_EXISTING))
    key, path = args[1], parse_path(ctx, args[2])
    value, new = lookup(ctx, key), json_argument(ctx, args[3])
    if condition == ONLY_EXISTING and value is None:
        return ctx.null
    if path.is_root:
        if condition == ONLY_NEW and value is not None:
            return ctx.null
        store(ctx, key, documents.render(new))
        return OK
    if value is None:
        raise CommandError(NOT_AT_ROOT)
    document = Document(Work(ctx), stored.text_of(value), path)
    if not _set_values(document, path, new, condition):
        return ctx.null
    document.save(key)
    return OK


def _normalize_document(args: list[bytes]) -> bytes | None:
    """Return the text that JSON.SET stores, if it is a whole document, valid and short."""
    if len(args) != 4 or args[2] not in ROOT_PATHS or len(args[3]) > SHORT_TEXT_BYTES:
        return None
    try:
        text = documents.render(documents.parse(args[3]))
    except CommandError:
        return None
    return text if len(text) <= len(args[3]) else None  # The batch must not outgrow its limit.


def _parse_options(options: list[bytes], conditions: tuple[bytes, ...]) -> bytes:
    """Check the options of JSON.SET or JSON.MERGE, and return the one of `conditions` among them, or b""."""
    condition, words = b"", map(bytes.upper, options)
    for word in words:
        if word in conditions and not condition:
            condition = word
        elif word == b"FORMAT":
            if next(words, None) not in (b"JSON", b"STRING"):
                raise CommandError(b"ERR wrong format: only FORMAT JSON is supported")
        elif word == b"FPHA":
            raise CommandError(b"ERR FPHA is not supported: numbers are stored with full precision")
        else:
            raise syntax_error()
    return condition


def _set_values(document: Document, path: Path, new: Any, condition: bytes = b"") -> bool:
    """Replace the matches of a path, or add a member if there is none. Return whether anything was set."""
    matches = document.outermost(path, document.find(path))
    if not matches.values:
        return condition != ONLY_EXISTING and _add_member(document, path, new)
    if condition == ONLY_NEW:
        return False
    document.check_insertion(matches.depths, [new])
    for parent, step in document.places(matches):
        parent[step] = new
    return True


def _add_member(document: Document, path: Path, new: Any) -> bool:
    """Add the member that a path without matches names. Return False if its object does not exist."""
    if not path.is_definite:
        raise CommandError(NOT_DEFINITE)
    if (place := path.parent_and_name()) is None:
        raise CommandError(NO_SUCH_INDEX)
    _, _, objects, depths = document.find(place[0])
    if not objects or objects[0].__class__ is not dict:
        return False
    document.check_insertion([depths[0] + 1], [new])
    objects[0][place[1]] = new
    return True


def mset(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.MSET: do several JSON.SETs in order, or none if one fails. Return null if a path set nothing."""
    if len(args) % 3 != 1:
        raise arity_error(args[0])
    ctx.prefetch(args[1::3])
    work, reply = Work(ctx), OK
    changed: dict[bytes, bytes] = {}
    document, added_bytes = None, 0
    for at in range(1, len(args), 3):
        key, path = args[at], work.path(args[at + 1])
        work.decode(len(args[at + 2]))
        value, new = lookup(ctx, key), documents.parse(args[at + 2])
        if path.is_root:
            changed[key], document = documents.render(new), None
            documents.check_size(changed[key])
            continue
        if document is None:
            text = changed.get(key) or (value and stored.text_of(value))
            if not text:
                raise CommandError(NOT_AT_ROOT)
            document, added_bytes = Document(work, text), 0
        if _set_values(document, path, new):
            added_bytes += len(args[at + 2])
        else:
            reply = ctx.null
        # The next path can reuse the document, unless several places share `new`, or its size needs a check.
        if args[at + 3 : at + 4] != [key] or not path.is_definite or added_bytes > LONG_TEXT_BYTES:
            if added_bytes:
                changed[key] = document.render()
            document = None
    for key, text in changed.items():
        store(ctx, key, text)
    return reply


# -- merging


def merge(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.MERGE: apply a merge patch (RFC 7396) to values. As in RedisJSON, a patch that creates a document
    or a member is stored as it is, with its nulls.
    """
    _parse_options(args[4:], ())
    key, path = args[1], parse_path(ctx, args[2])
    value, patch = lookup(ctx, key), json_argument(ctx, args[3])
    if value is None:
        if not path.is_root:
            raise CommandError(NOT_AT_ROOT)
        store(ctx, key, documents.render(patch))
        return OK
    document = Document(Work(ctx), stored.text_of(value))
    if (matches := document.find(path)).values:
        _merge_into(
            document, matches if patch.__class__ is dict else document.outermost(path, matches), patch
        )
    elif not _add_member(document, path, patch):
        return ctx.null
    document.save(key)
    return OK


def _merge_into(document: Document, matches: Matches, patch: Any) -> None:
    work = document.work
    document.check_insertion(matches.depths, [_merged(work, None, patch)])
    for parent, step in document.places(matches):
        # The patch of an outer match may have removed this one.
        if parent.__class__ is list or step in parent:
            parent[step] = _merged(work, parent[step], patch)


def _merged(work: Work, target: Any, patch: Any) -> Any:
    """Return the result of a merge patch. It changes `target`, and shares no object with the patch."""
    if patch.__class__ is not dict:
        return patch
    work.visit(len(patch))
    if target.__class__ is not dict:
        target = {}
    for name, value in patch.items():
        if value is None:
            target.pop(name, None)
        else:
            target[name] = _merged(work, target.get(name), value)
    return target


# -- removing


def delete(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.DEL and JSON.FORGET: remove values. As in Redis 8, a document that becomes empty is deleted."""
    key, path, value = args[1], path_argument(ctx, args), lookup(ctx, args[1])
    if value is None:
        return ZERO
    if path.is_root:
        ctx.delete(key)
        return ONE
    document = Document(Work(ctx), stored.text_of(value))
    matches = document.outermost(path, document.find(path))
    if not matches.values:
        return ZERO
    _remove(document, matches)
    if document.root:
        document.save(key)
    else:
        ctx.delete(key)
    return integer(len(matches.values))


def _remove(document: Document, matches: Matches) -> None:
    """Remove distinct matches. Elements of arrays are only marked at first, so that no index shifts."""
    arrays, removed = dict[int, list[Any]](), object()
    for parent, step in document.places(matches):
        if parent.__class__ is dict:
            del parent[step]
        else:
            parent[step], arrays[id(parent)] = removed, parent
    document.work.visit(sum(map(len, arrays.values())) // KEPT_ELEMENTS_PER_VISIT)
    for elements in stepwise(document.work.ctx, list(arrays.values())):
        elements[:] = [each for each in elements if each is not removed]


def _deletion_events(change: KeyChange) -> list[str]:
    """As in RedisJSON, no "del" follows when the key is deleted."""
    return ["json.del"]


def clear(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.CLEAR: empty arrays and objects, and set numbers to 0. Return how many have changed."""
    path, document = path_argument(ctx, args), open_existing(ctx, args[1])
    empty = {list: [], dict: {}, int: 0, float: 0}
    matches = document.find(path)
    is_clearable = [value.__class__ in empty and bool(value) for value in matches.values]
    matches = document.outermost(path, matches.where(is_clearable))
    for parent, step in document.places(matches):
        parent[step] = empty[parent[step].__class__]
    if matches.values:
        document.save(args[1])
    return integer(len(matches.values))


_DELETE_ACCESS = ("RW delete",)

# fmt: off
COMMANDS = (
    json_command(
        "JSON.SET key path json [NX|XX]", -4, ADDS, set_, summary="Set a JSON document, or values in it",
        access=UPDATE_ACCESS, normalize=_normalize_document,
    ),
    json_command(
        "JSON.MSET {key path json}...", -4, ADDS, mset, since="2.6.0",
        summary="Set values in several JSON documents atomically", key=(1, -1, 3), access=UPDATE_ACCESS,
        complexity="O(N) in the size of the documents",
    ),
    json_command(
        "JSON.MERGE key path json", -4, ADDS, merge, since="2.6.0",
        summary="Apply a merge patch (RFC 7396) to JSON values", access=UPDATE_ACCESS,
    ),
    json_command(
        "JSON.DEL key [path]", -2, REMOVES, delete, summary="Remove JSON values", access=_DELETE_ACCESS,
        event=_deletion_events,
    ),
    json_command(
        "JSON.FORGET key [path]", -2, REMOVES, delete, summary="Remove JSON values, like JSON.DEL",
        access=_DELETE_ACCESS, event=_deletion_events,
    ),
    json_command(
        "JSON.CLEAR key [path]", -2, REMOVES, clear, since="2.0.0",
        summary="Empty JSON arrays and objects, and set numbers to 0", access=UPDATE_ACCESS,
    ),
)
# fmt: on
