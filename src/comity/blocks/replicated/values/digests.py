"""Digests by which copies compare their states and results. They are stored, so they must never change.

A value is hashed from the tokens of its parts: a short scalar is its own token, and any other value has a
tuple of its hash. So a shared part and an equal copy of it give the same digest. A value that leads to a
cycle has no hash of its own: its token is a link, and `_refine` hashes the graph of those links.
"""

import enum
import math
import random
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from msgspec import msgpack

from comity.blocks.replicated.values.classes import ATOMS, BUILT_IN, attributes_of
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.common_types import fixed_zone
from comity.blocks.replicated.values.fields import Fields
from comity.blocks.replicated.values.packing import MAX_DEPTH, TOO_DEEP, UNORDERED, chunks, tag_of
from comity.blocks.replicated.values.unpacking import unpack

DIGEST_BYTES = 16
SMALL_VALUES = 256
"""A state or a result with more values has no digest in an outcome."""

# These three are part of the stored format.
_TEXT_UNIT = 64
"""A string of this length is hashed by itself, and counts as one more value for each multiple."""
_BLOCK_TOKENS = 1024
_MAX_ROUNDS = 100

_TEXT_SLICE = 1 << 18
_SMALL = 16
"""Without a limit, a part with fewer values is hashed again when it recurs, to save memory."""
_IMMUTABLE = frozenset({tuple, frozenset, *ATOMS})


class _Link:
    """The token of a value that leads to a cycle. All links have the same encoding."""

    __slots__ = ("key",)

    def __init__(self, key: int) -> None:
        self.key = key


class _Vertex(NamedTuple):
    label: bytes
    edges: list[int]
    is_ordered: bool


class _Default(NamedTuple):
    token: bytes
    size: int


class _Rule(NamedTuple):
    """How to hash the instances of a user's class."""

    tag: str
    name: str
    defaults: dict[str, bytes | None]


class _Cache(NamedTuple):
    """The hashed defaults of a codec's last digest, and what they depend on."""

    defaults: Fields
    class_count: int
    tokens: dict[bytes, _Default | None]


class _TooLargeError(Exception):
    pass


_hasher = partial(blake2b, digest_size=DIGEST_BYTES)
_encode = msgpack.Encoder(enc_hook=lambda _link: ()).encode
_CACHES: WeakKeyDictionary[Codec, _Cache] = WeakKeyDictionary()


def digest(codec: Codec, value: object, defaults: Fields, limit: int | None = None) -> bytes:
    """Return 16 bytes that are equal for equal values, in every process.

    Types and the order of lists and dicts count. Identity, the order of attributes and sets, and fields that
    have their default do not. A field in `defaults` has the default given there, and not the codec's.

    With `limit`, return b"" if the value has more values than that, or cannot be encoded. Without one, raise
    `TypeError` for an unknown type.
    """
    walk = _Walk(codec, defaults, limit)
    try:
        (token,) = walk.tokens((value,))
        return _refine(walk.graph, token.key) if walk.graph else _hash(token)
    except Exception as error:
        if limit is not None:
            return b""
        if isinstance(error, UnicodeEncodeError):
            raise TypeError(f"a string is not valid Unicode: {error}") from None
        raise


def _hash(tokens: object) -> bytes:
    return blake2b(_encode(tokens), digest_size=DIGEST_BYTES).digest()


def _refine(graph: dict[int, _Vertex], root: int) -> bytes:
    """Hash a graph by colour refinement: mix each vertex with its successors until no colour splits."""
    colours = {key: vertex.label for key, vertex in graph.items()}
    distinct: set[bytes] = set()
    for _ in range(_MAX_ROUNDS):  # No vertex is farther from the root.
        previous, count = colours, len(distinct)
        colours, distinct = {}, set()
        for key, (label, edges, is_ordered) in graph.items():
            successors = [previous[each] for each in edges]
            colours[key] = _hash((label, successors if is_ordered else sorted(successors)))
            distinct.add(colours[key])
        if len(distinct) == count:
            break
    return _hash(("graph", colours[root], hex(_sum(distinct))))


def _sum(hashes: Iterable[bytes]) -> int:
    """Combine hashes in any order."""
    return sum(int.from_bytes(each) for each in hashes)


class _Walk:
    """Hashes one value. It visits the parts in the encoder's order, so it needs no deeper stack."""

    def __init__(
        self, codec: Codec, defaults: Fields, limit: int | None, pending: tuple[bytes, ...] = ()
    ) -> None:
        self._codec = codec
        self._defaults = defaults
        self._limit = math.inf if limit is None else limit
        self._small = _SMALL if limit is None else 0
        self._rules: dict[type, _Rule] = {}
        self._default_tokens: dict[bytes, _Default | None] = {}
        self._pending = pending
        """The defaults that this walk is part of. One may hold a record that has the same default."""
        self._open: set[int] = set()
        self._done: dict[int, tuple[Any, int, object]] = {}
        """ID -> the token, the size, and the value itself, which keeps its ID in use."""
        self._temporaries: list[object] = []
        """What encodings have returned, which keeps the IDs in `graph` in use."""
        self._has_links = False
        self._mutable_count = 0
        self.size = 0
        """The number of values so far. Shared parts count each time, and omitted fields do not count."""
        self.graph: dict[int, _Vertex] = {}

    def tokens(self, values: Collection[Any]) -> list[Any]:
        self.size += len(values)
        if self.size > self._limit:
            raise _TooLargeError
        tokens = []
        for value in values:
            kind = type(value)
            if kind is str or kind is bytes:
                tokens.append(value if len(value) < _TEXT_UNIT else self._token(value, kind))
            elif kind is int:
                tokens.append(value if -(1 << 63) <= value < 1 << 64 else self._token(value, kind))
            elif kind is float:
                tokens.append(("nan",) if math.isnan(value) else value)  # Its bits depend on the processor.
            else:
                tokens.append(value if value is None or kind is bool else self._token(value, kind))
        return tokens

    def _count(self, size: int) -> None:
        self.size += size
        if self.size > self._limit:
            raise _TooLargeError

    def _token(self, value: Any, kind: type) -> Any:
        key, start = id(value), self.size
        if key in self._done:
            token, size, _ = self._done[key]
            self._count(size)
            return token
        if key in self._open or key in self.graph:
            self._has_links = True
            return _Link(key)
        edges: list[int] = []
        if kind is str or kind is bytes or kind is int:
            label = self._text(hex(value) if kind is int else value, kind)
        else:
            self._open.add(key)
            if len(self._open) > MAX_DEPTH + self._small:
                raise TypeError(TOO_DEEP)
            label = (self._container if kind in BUILT_IN else self._instance)(value, kind, edges)
            self._open.remove(key)
        if edges:
            self.graph[key] = _Vertex(label, edges, kind not in (set, frozenset))
            return _Link(key)
        if self.size - start >= self._small:
            self._done[key] = (label,), self.size - start, value
        return (label,)

    def _text(self, text: str | bytes | bytearray, kind: type) -> bytes:
        self._count(len(text) // _TEXT_UNIT)
        hasher = _hasher(_encode((kind.__name__,)))
        for start in range(0, len(text), _TEXT_SLICE):
            part = text[start : start + _TEXT_SLICE]
            hasher.update(part.encode() if isinstance(part, str) else part)
        return hasher.digest()

    def _container(self, value: Any, kind: type, edges: list[int]) -> bytes:
        self._mutable_count += kind not in _IMMUTABLE
        option: object = None
        if kind is list or kind is tuple:
            parts = [value]
        elif kind in ATOMS:
            parts = [ATOMS[kind][0](value)]
        elif kind is set or kind is frozenset:
            return self._set(value, kind, edges)
        elif kind is bytearray:
            return self._text(value, kind)
        elif kind is deque:
            parts, option = [value], value.maxlen
        elif kind is random.Random:
            parts = [value.getstate()]
        else:
            parts = [value.keys(), value.values()]
            if kind is defaultdict:
                option = self._codec.registry.factory_name(value.default_factory)
        if self.size + len(parts[0]) * len(parts) > self._limit:
            raise _TooLargeError
        hasher = _hasher(_encode((kind.__name__, option)))
        for part in parts:
            for block in (part,) if len(part) <= _BLOCK_TOKENS else chunks(part, _BLOCK_TOKENS):
                hasher.update(_encode(self._note_links(self.tokens(block), edges)))
        return hasher.digest()

    def _set(self, value: Collection[Any], kind: type, edges: list[int]) -> bytes:
        if self.size + len(value) > self._limit:
            raise _TooLargeError
        mutable_count, total = self._mutable_count, 0
        for block in chunks(value):
            total += _sum(map(_hash, self._note_links(self.tokens(block), edges)))
        if self._mutable_count != mutable_count and not self._small:  # Otherwise they may just recur.
            raise TypeError(UNORDERED)
        return _hash((kind.__name__, hex(total)))

    def _note_links(self, tokens: Collection[Any], edges: list[int]) -> Collection[Any]:
        if self._has_links:
            edges += [each.key for each in tokens if type(each) is _Link]
        return tokens

    def _instance(self, value: Any, kind: type, edges: list[int]) -> bytes:
        if kind not in self._rules:
            if named := self._codec.registry.encoding(kind):
                self._mutable_count += not named.encoding.frozen
                self._temporaries.append(stored := named.encode(value))
                return _hash(("encoded", named.name, self._note_links(self.tokens((stored,)), edges)))
            if self._codec.registry.is_foreign_zone(kind):
                zone = fixed_zone(value)
                return self._container(zone, type(zone), edges)
        tag, name, defaults = self._rules.get(kind) or self._rule(kind)
        if tag == "enum":
            return _hash((tag, name, value.value if isinstance(value, enum.Flag) else value.name))
        self._mutable_count += tag == "object"
        fields = (
            zip(value._fields, value, strict=True) if tag == "namedtuple" else attributes_of(value).items()
        )
        kept = []
        for field, each in fields:
            encoded = defaults.get(field)
            default = encoded and (self._default_tokens.get(encoded) or self._default(encoded))
            if not default:
                kept.append((field, self.tokens((each,))[0]))
                continue
            start = self.size
            self.size -= default.size  # An omitted field must not exceed the limit.
            (token,) = self.tokens((each,))
            if _encode(token) == default.token:
                self.size = start
            else:
                self._count(default.size)
                kept.append((field, token))
        kept.sort()
        if self._has_links:
            self._note_links([token for _, token in kept], edges)
        return _hash(("record", name, kept))

    def _rule(self, kind: type) -> _Rule:
        name = self._codec.registry.name(kind)
        cache, class_count = _CACHES.get(self._codec), len(self._codec.classes)
        if cache is None or cache.class_count != class_count or cache.defaults != self._defaults:
            copied = {key: dict(each) for key, each in self._defaults.items()}
            cache = _CACHES[self._codec] = _Cache(copied, class_count, {})
        self._default_tokens = cache.tokens
        defaults = self._codec.schema.layout(kind).defaults | self._defaults.get(name, {})
        return self._rules.setdefault(kind, _Rule(tag_of(kind), name, defaults))

    def _default(self, encoded: bytes) -> _Default | None:
        """Hash a default. Its bytes would not do, because the records in it may have gained fields."""
        if encoded in self._pending:
            return None
        if encoded not in self._default_tokens:
            default = None
            with suppress(Exception):  # Then no value here equals it.
                value = unpack(self._codec.schema, encoded, self._defaults, is_strict=False)
                walk = _Walk(self._codec, self._defaults, None, (*self._pending, encoded))
                (token,) = walk.tokens((value,))
                default = None if walk.graph else _Default(_encode(token), walk.size)
            self._default_tokens[encoded] = default
        return self._default_tokens[encoded]
