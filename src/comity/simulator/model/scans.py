"""Turns the commands on indexes into the reads and deletions of keys that the model can order."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from dataclasses import replace

from comity.formats import resp
from comity.simulator.commands.queries import Aggregate, CreateIndex, Search
from comity.simulator.commands.replies import cursor_in
from comity.simulator.commands.values import SHORT_TTL_MS
from comity.simulator.model import allowed
from comity.simulator.model.actions import Action, Kind, WrongReply
from comity.simulator.model.aggregation import AggregateScan
from comity.simulator.model.data import LIBRARIES
from comity.simulator.model.full_scan import FullScan
from comity.simulator.model.history import RoundHistory
from comity.simulator.model.indexes import Call, Indexes, is_on_indexes
from comity.simulator.model.search_results import SearchScan
from comity.simulator.model.server import (
    Request,
)

MAX_KEYS_APART = 3
"""Small batches may read each changing key at another instant, which multiplies the orders. With more such
keys, an aggregation that groups or sorts is not checked.
"""


def with_scans(history: RoundHistory, actions: list[Action]) -> Iterator[Action]:
    """Check the commands on indexes. Yield the other actions, each search as a scan of each shard, and
    FT.DROPINDEX DD as a step for each key.
    """
    calls = [Call(each.connection, each.exchange, each.request, each.reply) for each in actions]
    indexes = Indexes(history.searches, calls, has_keyspaces=bool(history.rules.keyspaces))
    if fault := indexes.mismatch():
        raise WrongReply(fault)
    names = {name for database, name in (*history.before, *history.after) if database > LIBRARIES}
    names.update(key for action in actions for key in action.named_keys())
    for action, call in zip(actions, calls, strict=True):
        search = history.searches.searches.get(tuple(action.exchange.words))
        if not is_on_indexes(action.exchange.words):
            yield action
        elif search and action.reply and action.reply[:1] != b"-":
            pages = _with_cursor_reads(search, call, calls, indexes)
            if not pages:
                continue
            writes = [
                each
                for each, other in zip(actions, calls, strict=True)
                if each.may_write and not (other.precedes(call) or pages[-1].precedes(other))
            ]
            found = [
                each for each in indexes.possible(call.index_key, call) if each and each.knows(search.query)
            ]
            yield from _scans(history, action, pages, found, names, _changing(history, writes, names))
        elif action.exchange.words[::2] == [b"FT.DROPINDEX", b"DD"] and action.reply in (None, resp.OK):
            dropped = tuple(filter(None, indexes.possible(call.index_key, call)))
            for name in sorted(names):
                if any(name.decode("latin-1").startswith(each.prefixes) for each in dropped):
                    request = Request([[b"DEL", name]], action.request.database, dropped=dropped)
                    yield replace(action, request=request)


def _with_cursor_reads(
    search: Search | Aggregate, first: Call, calls: list[Call], indexes: Indexes
) -> list[Call]:
    """Return the calls that have the results of a query, or none if its cursor was not read to the end."""
    pages = [first]
    if isinstance(search, Search) or not search.cursor_rows:
        return pages
    for call in calls[calls.index(first) + 1 :]:
        if call.exchange.words[0] != b"FT.CURSOR":
            break
        pages.append(call)
    cursor, reply = cursor_in(pages[-1].reply), pages[-1].reply or b""
    is_lost = reply.startswith(b"-Cursor not found") and indexes.may_change_during(first, pages[-1])
    if cursor is None and not is_lost:
        raise WrongReply(f"client {first.connection.client}: FT.CURSOR returned {reply!r}")
    return pages if cursor == 0 else []


def _changing(history: RoundHistory, writes: list[Action], names: set[bytes]) -> set[bytes]:
    """Return the names of the keys that some writes may change, or that may expire during the round."""
    changing = {
        key[1]
        for key, stored in history.before.items()
        if 0 < stored.first_expiry_ms <= history.rules.latest_ms
    }
    for connection in history.connections:
        for exchange in connection.exchanges:
            if b"%d" % SHORT_TTL_MS in exchange.words:
                changing |= names.intersection(exchange.words)
    for write in writes:
        used = write.names(names)
        changing |= names if used is None or b"DD" in write.exchange.words else used
    return changing


def _scans(
    history: RoundHistory,
    action: Action,
    pages: list[Call],
    indexes: list[CreateIndex],
    names: set[bytes],
    changing: set[bytes],
) -> Iterator[Action]:
    """Yield an action for each set of keys that a query reads at one instant."""
    search, database = history.searches.searches[tuple(action.exchange.words)], action.request.database
    covered = sorted(
        name for name in names if any(name.decode("latin-1").startswith(each.prefixes) for each in indexes)
    )
    replies, apart = [each.reply or b"" for each in pages], set()
    scan: FullScan
    if isinstance(search, Search):
        is_one_read = history.causes.isdisjoint({allowed.SHARDS, allowed.MIGRATION})
        scan = SearchScan(search, indexes, replies[0], is_one_read or changing.isdisjoint(covered))
    else:
        scan = AggregateScan(search, indexes, replies)
        if history.searches.has_small_batches:
            apart = changing.intersection(covered)
            if len(apart) > MAX_KEYS_APART and not scan.shows_all_hits:
                return
            action = replace(
                action, exchange=replace(action.exchange, replied_ns=pages[-1].exchange.replied_ns)
            )
    parts: dict[Hashable, list[bytes]] = {}
    for name in covered:
        parts.setdefault(name if name in apart else history.shard_of((database, name)), []).append(name)
    for keys in list(parts.values()) or [[]]:
        request = Request(scan.reads(keys), database, is_transaction=True)
        yield replace(action, request=request, kind=Kind.SCAN, scan=scan)
