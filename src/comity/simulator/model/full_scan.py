"""The model of FT.SEARCH: it reads every key under the index's prefixes, and tests each with `predicate`.

The keys of one shard are read in one step, so a search of one shard is linearizable. Several shards are read
in any order while the command runs, and their hits together must give its reply.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

from comity.simulator.generated.queries import DISTANCE, CreateIndex, Search
from comity.simulator.generated.replies import Reply, parse
from comity.simulator.generated.steps import Words
from comity.simulator.model import predicate

_Shown = bytes | str | float
"""A returned value: exact bytes, a JSON text in any spelling, or a distance."""


class _Hit(NamedTuple):
    definition: CreateIndex
    key: bytes
    distance: float
    sort_value: Any
    content: tuple[tuple[bytes, _Shown], ...]


class FullScan:
    """Explains the reply to one search. A set of hits is known by a number, and 0 is the empty set."""

    def __init__(self, search: Search, indexes: Sequence[CreateIndex], reply: bytes) -> None:
        """`indexes` has more than one definition if the index was replaced during the search."""
        self._search = search
        self._indexes = indexes
        self._reply = parse(reply)
        self.total, self._results = _results_of(self._reply, has_content=search.returned != ())
        self.has_rejected = False
        """Whether the query has failed to match some document of the index, or KNN has dropped one."""
        self._sets: list[frozenset[_Hit]] = [frozenset()]
        self._hits_in = cache(self._evaluate)

    @property
    def shows_all_hits(self) -> bool:
        """Whether the reply leaves no choice of what a shard has found."""
        search = self._search
        hides_order = search.nearest or (search.sort_by and search.returned == ())
        return len(self._indexes) == 1 and self.total == len(self._results) and not hides_order

    def covers(self, key: bytes) -> bool:
        """Return whether a key has a prefix of the index."""
        return any(key.decode("latin-1").startswith(index.prefixes) for index in self._indexes)

    def reads(self, keys: Iterable[bytes]) -> list[Words]:
        """Return the commands that read the documents among some keys."""
        names = sorted({read_of(index) for index in self._indexes})
        return [[name, key] for key in keys for name in names]

    def add(self, hits: int, reads: Sequence[Words], replies: bytes) -> int:
        """Return the hits of some shards together with those in the replies to another shard's `reads`."""
        both = self._sets[hits] | self._hits_in(tuple(map(tuple, reads)), replies)
        if both not in self._sets:
            self._sets.append(both)
        return self._sets.index(both)

    def part_mismatch(self, reads: Sequence[Words], replies: bytes) -> str | None:
        """Say why one shard's documents cannot lead to the reply, whatever the other shards hold."""
        hits, keys = self._sets[self.add(0, reads, replies)], {key for _, key in reads}
        if any(
            self._may_be_part([hit for hit in hits if hit.definition == each], keys) for each in self._indexes
        ):
            return None
        return self._describe(f"{sorted(keys)} give {sorted((hit.key, hit.content) for hit in hits)}")

    def mismatch(self, hits: int) -> str | None:
        """Say how the reply differs from the one for the hits of all shards."""
        for index in self._indexes:
            total, page = self._merged([hit for hit in self._sets[hits] if hit.definition == index])
            if (total, [hit.key for hit in page]) == (self.total, [key for key, _ in self._results]) and all(
                _shows(content, hit) for hit, (_, content) in zip(page, self._results, strict=True)
            ):
                return None
        return self._describe(f"a full scan finds {total}: {[(hit.key, hit.content) for hit in page]}")

    def _describe(self, found: str) -> str:
        return f"{' '.join(self._search.words())!a} returned {self._reply!s:.600}, but {found:.900}"

    def _may_be_part(self, hits: Collection[_Hit], keys: Collection[bytes]) -> bool:
        by_key = {hit.key: hit for hit in hits}
        shown = [(key, content) for key, content in self._results if key in keys]
        if not self._search.nearest and len(hits) - len(shown) > self.total - len(self._results):
            return False
        return all(key in by_key and _shows(content, by_key[key]) for key, content in shown)

    def _merged(self, hits: list[_Hit]) -> tuple[int, list[_Hit]]:
        """Return the number of results and the requested page. Ties are in the order of their keys."""
        search = self._search
        hits.sort(key=lambda hit: (hit.distance, hit.key))
        if 0 < search.nearest < len(hits):
            hits, self.has_rejected = hits[: search.nearest], True
        if search.sort_by:
            hits.sort(key=lambda hit: hit.key)
            valued = [hit for hit in hits if hit.sort_value is not None]
            valued.sort(key=lambda hit: hit.sort_value, reverse=search.is_descending)
            hits = valued + [hit for hit in hits if hit.sort_value is None]
        return len(hits), hits[search.offset :][: search.count]

    def _evaluate(self, reads: tuple[tuple[bytes, ...], ...], replies: bytes) -> frozenset[_Hit]:
        return frozenset(
            hit
            for (name, key), reply in zip(reads, parse(replies).items, strict=True)
            for index in self._indexes
            if name == read_of(index)
            for hit in self._test(index, key, reply)
        )

    def _test(self, index: CreateIndex, key: bytes, stored: Reply) -> Iterator[_Hit]:
        """Yield a key's hit, if it is one."""
        search, distance = self._search, 0.0
        if (document := document_of(index, key, stored)) is None:
            return
        fields: dict[bytes, _Shown]
        if index.is_json:
            root, whole = json.loads(stored.text), {b"$": stored.text}
            members = root.items() if isinstance(root, dict) else ()
            fields = {name.encode(): _returned(value) for name, value in members}
        else:
            whole = {name: value.text for name, value in _pairs(stored).items()}
            fields = dict(whole)
        if not predicate.holds(search.query, index, document):
            self.has_rejected = True
            return
        if search.nearest:
            if document.vector is None:
                return
            fields[DISTANCE.encode()] = distance = predicate.distance(index, search.vector, document.vector)
        names = (
            (search.sort_by, DISTANCE * bool(search.nearest)) if search.returned is None else search.returned
        )
        content = {name: fields[name] for name in map(str.encode, filter(None, names)) if name in fields}
        if search.returned is None:
            content |= whole
        sort_value = document.sort_value(search.sort_by) if search.sort_by else None
        yield _Hit(
            index,
            key,
            distance,
            distance if search.sort_by == DISTANCE else sort_value,
            tuple(content.items()),
        )


def read_of(index: CreateIndex) -> bytes:
    """Return the command that reads a document of an index."""
    return b"JSON.GET" if index.is_json else b"HGETALL"


def document_of(index: CreateIndex, key: bytes, stored: Reply) -> predicate.Document | None:
    """Return a key's document, given the reply to `read_of`, or None if the index does not hold the key."""
    if not (key.decode("latin-1").startswith(index.prefixes) and (stored.kind == "$" or stored.items)):
        return None
    if index.is_json:
        return predicate.from_json(json.loads(stored.text))
    return predicate.from_hash({name: value.text for name, value in _pairs(stored).items()})


def _returned(value: object) -> _Shown:
    return value.encode() if isinstance(value, str) else json.dumps(value)


def _pairs(reply: Reply) -> dict[bytes, Reply]:
    return {name.text: value for name, value in zip(reply.items[::2], reply.items[1::2], strict=True)}


def _results_of(reply: Reply, has_content: bool) -> tuple[int, list[tuple[bytes, dict[bytes, Reply]]]]:
    """Return the total, and the keys with their content, from a reply in RESP2 or RESP3."""
    if reply.kind == "%":
        parts = _pairs(reply)
        results = map(_pairs, parts[b"results"].items)
        found = [(each[b"id"].text, _pairs(each.get(b"extra_attributes", Reply("%")))) for each in results]
        return int(parts[b"total_results"].text), found
    total, *items = reply.items
    if not has_content:
        return int(total.text), [(key.text, {}) for key in items]
    return int(total.text), [
        (key.text, _pairs(each)) for key, each in zip(items[::2], items[1::2], strict=True)
    ]


def _shows(content: dict[bytes, Reply], hit: _Hit) -> bool:
    wanted = dict(hit.content)
    return content.keys() == wanted.keys() and all(_is(content[name], wanted[name]) for name in wanted)


def _plain(text: bytes) -> str:
    """Return one spelling of a JSON text. As in Redis, a search returns 1.0 as 1, and -0.0 as 0."""
    return json.dumps(json.loads(text, parse_int=_number, parse_float=_number))


def _number(digits: str) -> float:
    return float(digits) or 0.0


def _is(got: Reply, wanted: _Shown) -> bool:
    if isinstance(wanted, bytes):
        return (got.kind, got.text) == ("$", wanted)
    try:
        if isinstance(wanted, float):
            return math.isclose(float(got.text), wanted, rel_tol=1e-11)
        return _plain(got.text if got.kind == "$" else b"null") == _plain(wanted.encode())
    except ValueError:
        return False
