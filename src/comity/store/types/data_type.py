"""What a data type provides to the code that handles values of any type. `registry` lists the types."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Literal, NamedTuple, Protocol

from comity.formats.errors import FormatError
from comity.store.command import Command
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import Reader
from comity.store.state.context import CommandContext
from comity.store.values.journal import Journal
from comity.store.values.value import Kind, Value

Words = Sequence[bytes]
"""A command with its arguments."""
Page = tuple[list[dict[str, Any]], str | None]
"""The rows that the key browser shows of a value, and the cursor of the next page if there is one."""
Call = Callable[..., Awaitable[Any]]
"""Executes the command whose words are its arguments, and returns the decoded RESP2 reply."""

PAGE_ELEMENTS = 500
"""The number of elements that a `SourceReader` asks for at a time. `PAGE` is the same as an argument."""
PAGE = b"%d" % PAGE_ELEMENTS


class CommandGroup(NamedTuple):
    """A value of `Command.group`, with its heading in the command reference and its ACL category."""

    name: str
    title: str
    acl_category: str


class RdbType(NamedTuple):
    """An RDB type byte. It may have this meaning in only one flavor, or for only one module's type name."""

    number: int
    flavor: Flavor | None = None
    module: str = ""


class RdbValue(NamedTuple):
    """A value that an import reads from an RDB file or a DUMP payload."""

    key: bytes
    reader: Reader
    """Stands behind the type byte, and in a file behind the key. Exactly the value must be read from it."""
    version: bytes
    """The RDB version for the footer of a payload that is cut from this value."""
    now_ms: int
    spool: Callable[[Iterable[bytes]], Iterator[bytes]]
    """Consumes its argument at once, and yields the same bytes later, in bounded memory."""


class UnsupportedValueError(FormatError):
    """A value is sound, but comity cannot hold it. The reader stands behind it, so an import can go on."""


class RdbCodec(Protocol):
    """Reads one RDB type. Its methods raise `FormatError` for malformed input."""

    @property
    def min_format(self) -> int:
        """The first cluster format in which RESTORE accepts it."""

    @property
    def route(self) -> Literal["payload", "commands", "either"]:
        """How an import writes a small value. "either" means RESTORE, and `commands` where that fails."""

    def restore(self, ctx: CommandContext, reader: Reader) -> bytes | Value | None:
        """Read the rest of a payload, count the work, and return the value, or None if all of it expired."""

    def commands(self, value: RdbValue) -> Iterator[Words]:
        """Yield commands of bounded size that create the value, in bounded memory."""


class Source(Protocol):
    """The running server that an import copies from. Replies are decoded RESP2."""

    def call(self, command: Words) -> Any:
        """Return the reply to a command. An error reply is raised, and rejects the key."""

    def call_if_known(self, command: Words) -> Any:
        """Like `call`, but return None if the server lacks the command."""

    def try_call(self, command: Words) -> Any:
        """Like `call`, but return None for any error reply."""

    def page_elements(self, key: bytes) -> int:
        """Return how many elements of a key to read at a time: at most `PAGE_ELEMENTS`."""

    def now_ms(self) -> int:
        """Return the local time in Unix milliseconds."""


class SourceReader(NamedTuple):
    """Copies a value from a running server whose DUMP is missing, too large or not portable."""

    read_ahead: Callable[[bytes, list[Any]], Words | None]
    """Given a key and the replies so far, returns the next read to pipeline with those of other keys."""
    commands: Callable[[Source, bytes], Iterator[Words]]
    """Reads the key page by page, and yields the commands that create its value."""


class Edited(NamedTuple):
    """A stored value, and what has changed since another server got a copy of it."""

    key: bytes
    value: Value
    journal: Journal
    old_metadata: Any
    old_length: int
    """The number of entries that the first tree had, or the length that a string had."""
    marker: bytes
    """A string that no element equals."""

    def changed_keys(self, *trees: int) -> list[bytes]:
        """Return the sorted keys that were added, replaced or removed in some trees."""
        return sorted({key for tree, key in self.journal.changed_keys if tree in trees})


class CannotEditError(Exception):
    """Client commands cannot repeat some edits, or copying the whole value is cheaper."""


class Digest(NamedTuple):
    """Two values are equal if their digests are, however they were encoded or read; see `digests`."""

    value: int
    field_times: int = 0
    """Covers the expiry times of a hash's fields, which a comparison of servers allows a tolerance."""
    details: int = 0
    """Covers what clients can see, but what different kinds of server keep differently for the same data."""


class Replayer(Protocol):
    """The database in which an import replays another server's log. Replies are encoded."""

    @property
    def redis_version(self) -> int:
        """The major version of Redis that has logged the commands, or 0 if it is unknown."""

    @property
    def can_reread(self) -> bool:
        """Whether a key in doubt will be read from the server, instead of being reported."""

    def run(self, args: list[bytes]) -> bytes:
        """Execute a command by comity's rules."""

    def expiry_ms(self, key: bytes) -> int | None:
        """Return a key's expiry time, 0 if it has none, or None if the key does not exist."""

    def is_rejected(self, key: bytes) -> bool:
        """Return whether a key stands for a value that cannot be imported."""

    def replace(self, key: bytes, expires_ms: int, command: Words) -> None:
        """Replace a key with the value that a command creates."""

    def doubt(self, key: bytes, reason: str) -> None:
        """Note that a key may now differ from the server's."""


class Copying(NamedTuple):
    """What imports, restores and standbys need to know about the commands that create a type's values."""

    digest: Callable[[Iterable[Words]], Digest]
    """Digests the commands of an `RdbCodec` or a `SourceReader`."""
    repeatable: tuple[bytes, ...] = ()
    """The commands that do no harm if they are executed twice."""
    optional: tuple[tuple[bytes, str], ...] = ()
    """The commands that Redis and Valkey may lack, each with the data that needs it."""
    has_portable_rebuild: bool = False
    """Whether `DataType.rebuild` yields small commands that every server has."""
    leaderless_objection: Callable[[Words, str], str] | None = None
    """Returns why a mode that rewrites whole values cannot take a command, given the mode's name, or ""."""
    payload_loss: Callable[[Reader], str] | None = None
    """Returns what RESTORE would change in another server's value, or ""."""
    replay: Callable[[Replayer, list[bytes]], bytes] | None = None
    """Replays a logged write that has the right number of arguments, if servers differ in what it does."""
    has_fixed_encodings: bool = False
    """Whether a server uses an unknown RDB type only for something that the usual commands do not show."""
    source_loss: Callable[[Source, bytes], str] | None = None
    """Returns what the `SourceReader` leaves out of a key, or ""."""
    on_arrival: Callable[[CommandContext, bytes, Any], None] | None = None
    """Called after RESTORE, COPY, RENAME or MOVE has stored a value at a key, with the replaced one."""
    has_exact_length: Callable[[Value], bool] | None = None
    """Returns whether a copy has as many entries in its first tree as a value. With None, it always has."""
    is_only_in_comity: bool = False
    """Whether no other server has the type, even with a module."""


class Preview(NamedTuple):
    """How the dashboard's key browser shows a value; see `previews`."""

    length_command: bytes
    """The words before the key."""
    units: tuple[str, str]
    """What the length counts, in the singular and the plural."""
    columns: Mapping[str, Literal["data", "text", "number", "code", "fields"]]
    """The style of each column, by heading. A row's keys are the lower-case headings; Rank is "index"."""
    read_page: Callable[[Call, bytes, bytes, int], Awaitable[Page]]
    """Takes a key, a cursor (empty at first) and a number of rows. A wrong cursor is a `ValueError`."""

    def length_read(self, key: bytes) -> tuple[bytes, ...]:
        """Return the command that reads a key's length."""
        return *self.length_command.split(), key


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class DataType:
    """One type of value. No field has a default, so that a new type cannot leave one out.

    An argument of type `Any` is the stored value: `bytes` for a string that is not paged, or a `Value`.
    """

    kind: Kind | None
    """How a value is stored, or None for strings."""
    plural: str
    """The name in messages, such as "sorted sets"."""
    commands: tuple[Command, ...]
    groups: tuple[CommandGroup, ...]
    """The groups of those commands."""
    event_class: str
    """The letter in `notify-keyspace-events` that selects their notifications."""
    encoding_name: Callable[[Any, Mapping[str, int]], bytes]
    """Returns the reply to OBJECT ENCODING, given the settings in `ENCODING_LIMITS`."""
    to_rdb: Callable[[Any, int, Flavor | None], Iterator[bytes]]
    """Encodes a value at a time in Unix milliseconds, in pieces of bounded size. The first piece is the RDB
    type byte alone. No value is too large. No flavor means an old one without field TTLs.
    """
    check_dump: Callable[[CommandContext, Value], None] | None
    """Raises `LimitError` if DUMP would list too many elements of the trees after the first."""
    check_copy: Callable[[CommandContext, bytes, Any], None] | None
    """Raises `LimitError` if the keyspace cannot hold a key's value from another one, given its metadata."""
    rdb_codecs: Mapping[RdbType, RdbCodec]
    rebuild: Callable[[bytes, Any], Iterator[Words]]
    """Yields the client commands that create a stored value at a key, whatever its size."""
    edit_commands: Callable[[Edited], Iterator[Words]] | None
    """Yields the client commands that update a copy of a large value, or raises `CannotEditError`. With None,
    a continuous import copies the whole value after each change.
    """
    source_reader: SourceReader | None
    """None if no paged reads exist. An import reads a string with GET, and rejects other such values."""
    copying: Copying
    preview: Preview
    event_value: Callable[[Value, int], bytes | None] | None
    """Returns what the change feed records of a `Value`, or None if that is longer than the given bytes."""
    sortable: Callable[[CommandContext, Value], tuple[Iterable[bytes], bool, bool]] | None
    """Returns what SORT needs: the elements, whether they have an order, and whether that is by score."""
    gossip_command: Callable[[bytes, list[bytes], list[Any]], list[bytes]] | None
    """Turns keys and values of the first tree into one command that adds them in a gossip keyspace."""
    gossip_rejection: tuple[str, str] | None
    """Why a gossip keyspace rejects all of the type's commands, and what to use instead."""

    @property
    def name(self) -> str:
        """The name that TYPE reports."""
        return self.kind.name.decode() if self.kind else "string"


def replacing(key: bytes, expires_ms: int, commands: Iterable[Words]) -> Iterator[Words]:
    """Extend the commands that create a value, so that they replace the key and give it its expiry time."""
    rest = iter(commands)
    first = list(islice(rest, 1))
    if first and first[0][0] == b"SET":  # SET does both, and is the only way in a quorum keyspace.
        yield *first[0], *((b"PXAT", b"%d" % expires_ms) if expires_ms else ())
        return
    is_replaced = first and first[0][0] == b"REV.LOAD"  # It must see the old revision, and leave no gap.
    yield from chain([] if is_replaced else [(b"DEL", key)], first, rest)
    if expires_ms:
        yield b"PEXPIREAT", key, b"%d" % expires_ms
