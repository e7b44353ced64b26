"""Opens and saves documents for commands, and counts their work.

A command edits its own decoded copy of a document, and stores it last. So a failure changes nothing.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import compress
from typing import Any

from comity.store.command import ONE_KEY, command
from comity.store.compat.arguments import arity_error
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_FULL_TEXT, WITH_JSON
from comity.store.state.context import COMMAND_OUTPUT_EXCEEDED, CommandContext
from comity.store.types.elements import check_count, stepwise
from comity.store.types.json import documents, paths, stored
from comity.store.types.json.members import scalar_span
from comity.store.types.json.paths import Matches, Path
from comity.store.types.json.piecewise import decode_in_pieces
from comity.store.types.json.selectors import VISITS_PER_STEP
from comity.store.values.rows import RowsView
from comity.store.values.value import JSON_DOCUMENT, Value

LEGACY_ROOT = b"."
"""The default path."""
ROOT_PATHS = (b"$", LEGACY_ROOT)
ENCODED_BYTES_PER_VISIT, DECODED_BYTES_PER_VISIT = 64, 32
"""Encoding or decoding this much text counts as visiting one element."""
SHORT_TEXT_BYTES = 4 << 10
"""Decoding a single argument of this length is not worth counting."""
LONG_TEXT_BYTES = 512 << 10
DENSE_BYTES_PER_ELEMENT = 16
"""At worst, decoding this much text takes as long as a command takes for one element of a collection."""
VISITS_PER_PATH_BYTE = 4
"""Parsing one byte of a path counts as visiting this many elements, also if the path is cached."""
MOVES_PER_VISIT = 256
"""Shifting or copying this many elements of an array counts as visiting one."""
VISITS_PER_CHECK = 4096
"""A command checks its limit and reports its progress after this many visits."""

WRONG_TYPE = b"WRONGTYPE Existing key has wrong Redis type"
NO_KEY = b"ERR could not perform this operation on a key that doesn't exist"
NO_PATH = b"ERR Path does not exist"
NO_MATCH = b"ERR Path does not exist or %b"
WRONG_MATCH = b"WRONGTYPE wrong type of path value - expected %b"

json_command = partial(
    command,
    group="json",
    since="1.0.0",
    key=ONE_KEY,
    complexity="O(N) in the size of the document",
    min_format=WITH_JSON,
)
"""Builds the table entry of a JSON.* command."""
ADDS, REMOVES = "write denyoom unpredictable", "write removes unpredictable"
"""The flags of commands that make a document larger, and of those that make it smaller."""


def json_argument(ctx: CommandContext, text: bytes) -> Any:
    """Parse an argument that is JSON text."""
    if len(text) > SHORT_TEXT_BYTES:
        Work(ctx).decode(len(text))
    return documents.parse(text)


def json_arguments(ctx: CommandContext, texts: list[bytes]) -> list[Any]:
    """Parse arguments that are JSON text, if they fit in one document together."""
    work, size = Work(ctx), sum(map(len, texts))
    check_growth(size)
    documents.check_size(b",".join(texts))
    work.visit(len(texts))
    work.decode(size)
    return list(map(documents.parse, texts))


def parse_path(ctx: CommandContext, text: bytes) -> Path:
    """Parse the only path of a command."""
    return Work(ctx).path(text) if len(text) > 1 else paths.parse(text)


def path_argument(ctx: CommandContext, args: list[bytes], at: int = 2) -> Path:
    """Parse the optional path that ends a command."""
    if len(args) > at + 1:
        raise arity_error(args[0])
    return parse_path(ctx, args[at] if len(args) > at else LEGACY_ROOT)


def lookup(ctx: CommandContext, key: bytes) -> Value | None:
    """Return the stored document at a key, or None if it is missing. Raise WRONGTYPE for other types."""
    try:
        return ctx.value(key, JSON_DOCUMENT)
    except CommandError:
        raise CommandError(WRONG_TYPE) from None


def store(ctx: CommandContext, key: bytes, text: bytes) -> None:
    """Replace the document at a key with rendered text, and keep its TTL. Raise `LimitError`."""
    cell = ctx.cell(key)
    ctx.put(key, stored.from_text(ctx, text), cell[EXPIRES_MS] if cell else 0)


def check_growth(size: int) -> None:
    """Raise `LimitError` if no document has room for `size` more bytes."""
    if size > documents.MAX_BYTES:
        raise LimitError(documents.TOO_LARGE)


class Work:
    """The work of one command. Its methods raise `LimitError` once that is too much."""

    __slots__ = ("_next_check", "_reply_bytes", "_visits", "ctx")

    def __init__(self, ctx: CommandContext) -> None:
        self.ctx = ctx
        self._visits = self._reply_bytes = 0
        self._next_check = VISITS_PER_CHECK

    def visit(self, count: int) -> None:
        """Count visited elements."""
        self._visits += count
        if self._visits >= self._next_check:
            self._next_check = check_count(self.ctx, self._visits) + VISITS_PER_CHECK
        self.ctx.charge_visits(count)

    def encode(self, size: int) -> None:
        """Count the encoding of `size` bytes of text."""
        if size >= ENCODED_BYTES_PER_VISIT:
            self.visit(size // ENCODED_BYTES_PER_VISIT)

    def decode(self, size: int) -> None:
        """Count text that is about to be decoded. Announce a long one, because nothing interrupts that."""
        self.visit(size // DECODED_BYTES_PER_VISIT)
        if size > LONG_TEXT_BYTES:
            self.ctx.rows.report_progress(size // DENSE_BYTES_PER_ELEMENT)

    def path(self, text: bytes) -> Path:
        """Parse a path."""
        self.visit(VISITS_PER_PATH_BYTE * min(len(text), paths.MAX_PATH_BYTES))
        return paths.parse(text, allows_regexes=self.ctx.format >= WITH_FULL_TEXT)

    def add_to_reply(self, size: int) -> None:
        """Count bytes of the reply. Paths can select the same value any number of times."""
        self._reply_bytes += size
        if self._reply_bytes > self.ctx.limits.answer_bytes:
            raise LimitError(COMMAND_OUTPUT_EXCEEDED % self.ctx.limits.answer_bytes)

    def text(self, value: Any) -> bytes:
        """Return the compact text of a value for the reply."""
        text = documents.render(value)
        self.add_to_reply(len(text))
        self.encode(len(text))
        return text


class Document:
    """A command's decoded copy of a document.

    A command that only reads or replaces the matches of one path names it as `only_path`. If that leads to a
    scalar, the rest may stay text. The counted work is the same, because it decides where log entries end.
    """

    __slots__ = ("_holder", "_span", "_text", "_text_bytes", "work")

    def __init__(self, work: Work, text: bytes, only_path: Path | None = None) -> None:
        work.decode(len(text))
        self.work = work
        self._span = span = scalar_span(text, only_path.labels) if only_path and only_path.labels else None
        self._text = text if span else b""
        if span:
            text = text[span[0] : span[1]]
        rows = work.ctx.rows
        is_long_read = isinstance(rows, RowsView)  # Nothing else lets the node work in between.
        self._holder = [decode_in_pieces(text, rows.report_progress) if is_long_read else stored.decode(text)]
        self._text_bytes = len(text) if is_long_read else 0  # A write may change the length.

    @property
    def root(self) -> Any:
        """The whole document, if there is no `only_path`."""
        return self._holder[0]

    def find(self, path: Path) -> Matches:
        """Return the matches of a path. The root has a parent too, so that it is replaced like any value."""
        if path.is_root:
            return Matches([self._holder], [0], [self.root], [0])
        if self._span:
            self.work.visit(VISITS_PER_STEP * len(path.steps))
            return Matches([self._holder], [0], self._holder[:], [len(path.steps)])
        return path.find(self.root, self.work.visit, self._text_bytes)

    def places(self, matches: Matches) -> Iterator[tuple[Any, Any]]:
        """Iterate over the parent and the step of each match, and report the progress."""
        return zip(matches.parents, stepwise(self.work.ctx, matches.steps), strict=True)

    def outermost(self, path: Path, matches: Matches) -> Matches:
        """Return matches of a path without those that repeat another, or lie inside another."""
        parents, _, values, depths = matches
        if not path.may_overlap or len(values) < 2:
            return matches
        deepest, covered = max(depths), set[int]()
        outer = [
            at for at, each in enumerate(values) if isinstance(each, (list, dict)) and depths[at] < deepest
        ]
        for at in stepwise(self.work.ctx, sorted(outer, key=depths.__getitem__)):
            if id(values[at]) not in covered:
                self._cover(values[at], covered)
        matches = matches.where([id(parent) not in covered for parent in parents])
        firsts: dict[tuple[int, Any], int] = {}
        places = enumerate(self.places(matches))
        return matches.where(
            [firsts.setdefault((id(parent), step), at) == at for at, (parent, step) in places]
        )

    def _cover(self, value: Any, covered: set[int]) -> None:
        """Add the identities of all arrays and objects in a value to a set."""
        pending = [value]
        while pending:
            if isinstance(each := pending.pop(), (list, dict)):
                self.work.visit(len(each))
                covered.add(id(each))
                pending += each if isinstance(each, list) else each.values()

    def check_insertion(self, depths: list[int], values: list[Any]) -> None:
        """Raise `CommandError` unless the document can hold a copy of all `values` at each of the depths.

        This rejects a command that would multiply its arguments, before the result takes any memory.
        """
        if depths:
            if max(depths) + max(map(documents.depth_of, values)) > documents.MAX_DEPTH:
                raise CommandError(documents.TOO_DEEP)
            if len(depths) > 1:
                check_growth(len(depths) * (len(documents.render(values)) - len(b"[]")))

    def render(self) -> bytes:
        """Return the text to store, or raise `LimitError`."""
        text = documents.render(self._holder[0])
        if self._span:
            old = memoryview(self._text)
            text = b"".join((old[: self._span[0]], text, old[self._span[1] :]))
        documents.check_size(text)
        self.work.encode(len(text))
        self.work.ctx.charge_bytes(len(text))
        return text

    def save(self, key: bytes) -> None:
        """Store the document, or raise `LimitError`."""
        store(self.work.ctx, key, self.render())


def open_document(
    ctx: CommandContext, key: bytes, only_path: Path | None = None, work: Work | None = None
) -> Document | None:
    """Return the document at a key, or None if it is missing. `work` is what the command has done so far."""
    value = lookup(ctx, key)
    return None if value is None else Document(work or Work(ctx), stored.text_of(value), only_path)


def open_existing(ctx: CommandContext, key: bytes, only_path: Path | None = None) -> Document:
    """Return the document at a key, or raise `CommandError` if it is missing."""
    document = open_document(ctx, key, only_path)
    if document is None:
        raise CommandError(NO_KEY)
    return document


class Targets:
    """The matches of a path in an existing document, for a command that changes values of certain types."""

    def __init__(self, ctx: CommandContext, key: bytes, path: Path, types: tuple[type, ...]) -> None:
        self.document = open_existing(ctx, key, path)
        self._key = key
        self._matches = self.document.find(path)
        is_suitable = [value.__class__ in types for value in self._matches.values]
        self._positions = list(compress(range(len(is_suitable)), is_suitable))
        self.suitable = self._matches.where(is_suitable)

    def require_one(self, problem: bytes) -> None:
        """Raise `CommandError` if no match has a suitable type, as a command with a legacy path does."""
        if not self._positions:
            raise CommandError(NO_MATCH % problem)

    def replace(
        self, compute: Callable[[Any], Any], summary: Callable[[Any], Any] | None = None
    ) -> list[Any]:
        """Replace each suitable scalar by a function of it. Return the new values or a summary of each, and
        None for the other matches.
        """
        parents, steps, values, _ = self._matches
        results = [None] * len(values)
        for at in stepwise(self.document.work.ctx, self._positions):
            parent, step = parents[at], steps[at]
            new = parent[step] = compute(parent[step])
            results[at] = summary(new) if summary else new
        return results

    def edit(self, change: Callable[[list[Any]], bytes]) -> list[bytes]:
        """Change the suitable arrays in place, inner ones first. Return the reply for each match."""
        work, (_, _, values, depths) = self.document.work, self._matches
        results = [work.ctx.null] * len(values)
        for at in stepwise(work.ctx, sorted(self._positions, key=depths.__getitem__, reverse=True)):
            if len(elements := values[at]) >= MOVES_PER_VISIT:
                work.visit(len(elements) // MOVES_PER_VISIT)
            results[at] = change(elements)
        return results

    def last(self, results: list[Any]) -> Any:
        """Return the result of the last suitable match, which is the reply for a legacy path."""
        return results[self._positions[-1]]

    def save(self) -> None:
        """Store the document, unless no match was suitable."""
        if self._positions:
            self.document.save(self._key)
