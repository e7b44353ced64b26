"""Gives a comity destination the keyspaces of its source's catalogue."""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import msgspec
import redis
from msgspec.structs import replace

from comity import protocols
from comity.formats.keyspace_names import database_keyspace, is_database_keyspace, key_prefix, number_in_name
from comity.formats.phrases import DROP_SIBLINGS, HOLDS_STORE, SPARED_FROM
from comity.keyspaces import databases, feeds, spared
from comity.keyspaces.catalogue import DEFAULT, ENGINE, Catalogue, DesiredState
from comity.keyspaces.migrations import FROZEN, current_spec
from comity.observe.status import decode_status
from comity.ops.follow.comity_block import Call
from comity.ops.transfer.connection import is_error
from comity.placement import RANGE, WHOLE

STILL_CHANGING = "is still being changed on the standby"
"""The end of a problem that passes by itself."""
IS_EXTERNAL = "is not copied, because it is in an external backend"
"""The end of a problem that the operator can accept."""
KEPT = "kept"
"""The state of a keyspace that was dropped with KEEP. Its groups remain, as a part of `default`."""


class Present(NamedTuple):
    """A keyspace of the destination."""

    mode: str
    state: str
    database: int


def attempt(call: Call, action: str, *words: str | bytes) -> list[str]:
    """Send a command, and return the problem if there is one."""
    reply = call(*(word.encode() if isinstance(word, str) else word for word in words))
    return [f"cannot {action}: {reply}"] if is_error(reply) else []


class KeyspaceMirror:
    """Compares keyspaces, changes what differs, and returns what it could not change."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._present: dict[str, Present] = {}
        self._voters = 1
        self._copied: set[str] = set()
        """The keyspaces whose keys the source has deleted if it lacks the keyspace. Any other was created on
        the destination meanwhile, and has taken live keys out of `default`.
        """
        self.outdated: set[int] = set()
        """The databases whose keys and indexes a drop, swap or change of mode may have changed."""

    def create_missing(self, catalogue: Catalogue) -> list[str]:
        """Create the keyspaces that the destination lacks. Swapped databases are copied key by key."""
        if is_error(rows := self._call(b"KEYSPACE", b"LIST")):
            return [f"cannot list the destination's keyspaces: {rows}"]
        if not is_error(status := self._call(b"COMITY.STATUS")):
            self._voters = len(decode_status(status).addresses) or 1
        present, problems = {row[0].decode() for row in rows if row[1] != b"byzantine"}, []
        for name, spec in _specs(catalogue, with_new=True).items():
            own = database_keyspace(databases.database_of(catalogue, name)) if _is_database(name) else name
            if own not in present or spec.replication == ENGINE:
                problems += self._create(own, spec, catalogue)
        return problems

    def mirror(self, catalogue: Catalogue) -> list[str]:
        """Drop, swap, create and alter keyspaces. A step may succeed only in a later call.

        A creation or drop that is under way in the source may still fail, so it waits for `begin_pending`.
        """
        wanted, is_first = _specs(catalogue), not self._present
        try:
            self._read()
            if is_first:
                self._copied = {name for name, each in self._present.items() if each.state != KEPT}
            self._copied = (self._copied & self._present.keys()) | catalogue.shard_maps().keys()
            extra = sorted(self._present.keys() - wanted.keys())
            problems = [problem for name in extra for problem in self._drop(name, catalogue)]
            unswapped = self._swap(catalogue, wanted)
            for name, spec in wanted.items():
                if not (unswapped and _is_database(name)):
                    problems += self._define(name, spec, catalogue)
            self._read()
        except redis.ResponseError as error:
            return [f"cannot list the destination's keyspaces: {error}"]
        return problems + unswapped

    def begin_pending(self, catalogue: Catalogue) -> list[str]:
        """After the last key, begin the creations and drops that the source may have acknowledged."""
        specs, problems = _specs(catalogue, with_new=True), []
        for name in sorted(specs.keys() - _specs(catalogue).keys()):
            problems += self._create(name, specs[name], catalogue)
        for name, each in catalogue.desired.items():
            move = catalogue.migrations.get(name)
            is_deleted = move is not None and move.desired.drop and move.stage == FROZEN
            if (is_deleted or each.keep_keys) and name in specs and specs[name].replication != ENGINE:
                problems += self._change("DROP", name, "DELETE" if is_deleted else "KEEP")
        return problems

    def _read(self) -> None:
        """Read the destination's keyspaces. Raise an error reply."""
        rows, status = self._ask(b"KEYSPACE", b"LIST"), decode_status(self._ask(b"COMITY.STATUS"))
        self._voters, numbers = len(status.addresses) or 1, status.databases
        found = {row[0].decode(): Present("", KEPT, 0) for row in self._ask(b"COMITY.ROUTES")[1]}
        for name, mode, _, state in ([word.decode() for word in row] for row in rows):
            found[name] = Present(mode, state, numbers.get(name, number_in_name(name)))
        # Only its charter can change a Byzantine keyspace.
        before, self._present = (
            self._present,
            {n: each for n, each in found.items() if each.mode != "byzantine"},
        )
        for name, old in before.items():
            new = found.get(name)
            has_dropped = new is None or old.state == "dropping" != new.state
            if has_dropped or (new and (new.mode, new.database) != (old.mode, old.database)):
                self.outdated |= {old.database, (new or old).database}

    def _ask(self, *words: bytes) -> Any:
        if is_error(reply := self._call(*words)):
            raise reply
        return reply

    def _change(self, verb: str, name: str, *words: str) -> list[str]:
        """Send a change. It may drop siblings, because the destination is to be as its source is."""
        send = partial(attempt, self._call, f"{verb.lower()} keyspace '{name}'", "KEYSPACE", verb, name)
        problems = send(*words)
        return send(*words, DROP_SIBLINGS) if problems and DROP_SIBLINGS in problems[0] else problems

    def _drop(self, name: str, catalogue: Catalogue) -> list[str]:
        mode, state, _ = self._present[name]
        can_keep = not (
            _is_database(name) or 0 in catalogue.databases or DEFAULT in feeds.switched_on(catalogue)
        )
        keeps = name in catalogue.dropped_with_keys or (can_keep and name not in self._copied)
        if state == KEPT:  # Only a keyspace that exists can be deleted.
            return [] if keeps else self._change("CREATE", name) or _changing(name)
        if state != "active":
            return _changing(name)
        # An external backend may be shared with another cluster.
        problems = self._change("DROP", name, "KEEP" if keeps or mode == ENGINE else "DELETE")
        if problems and HOLDS_STORE in problems[0]:
            problems = self._change("DROP", name, "DELETE")
        return problems or _changing(name)

    def _swap(self, catalogue: Catalogue, wanted: dict[str, DesiredState]) -> list[str]:
        """Give each keyspace the database that it has in the source, so that its mode and settings fit."""
        for number, name in databases.existing(catalogue).items():
            if name not in self._present and name in wanted and name != database_keyspace(number):
                if problems := self._change("CREATE", name):
                    return problems
                self._read()
            if name not in self._present or (other := self._present[name].database) == number:
                continue
            self.outdated |= {number, other}
            problems = attempt(
                self._call, f"swap databases {other} and {number}", "SWAPDB", str(other), str(number)
            )
            self._read()
            if problems:
                return self._make_swappable(number, other) or problems
            if self._present[name].database != number:  # A swap with an unknown outcome was repeated.
                return _changing(name)
        return []

    def _make_swappable(self, *numbers: int) -> list[str]:
        """Change databases to raft. The source may have swapped them between two changes of mode."""
        problems = []
        for name, each in self._present.items():
            if _is_database(name) and each.database in numbers and each.mode not in ("raft", "chain", ENGINE):
                failed = self._change("ALTER", name, "REPLICATION", "raft") if each.state == "active" else []
                problems += failed or _changing(name)
        return problems

    def _create(self, name: str, spec: DesiredState, catalogue: Catalogue) -> list[str]:
        if spec.replication == ENGINE:
            return [f"keyspace '{name}' {IS_EXTERNAL}"]
        create = partial(self._change, "CREATE", name, *_definition(spec, self._voters, {}))
        mark = spared.settings_with_marks(catalogue).get(f"{name}:{spared.SETTING}", spared.NONE)
        return create(SPARED_FROM, mark) if key_prefix(name) else create()

    def _define(self, name: str, spec: DesiredState, catalogue: Catalogue) -> list[str]:
        present = self._present.get(name)
        if present is None or present.state == KEPT or spec.replication == ENGINE:
            return self._create(name, spec, catalogue) or _changing(name)
        if present.state not in ("active", "moving"):
            return _changing(name)
        info = json.loads(self._ask(b"KEYSPACE", b"INFO", name.encode()))
        spec = _with_options_reset(spec, info)
        if info["state"] != "active":  # More shards or other replicas are no reason to wait.
            is_right = _has_mode(spec, info) and info.get("move", {}).get("to") == spec.replication
            return [] if is_right else _changing(name)
        if _has_mode(spec, info) and _has_size(spec, info, self._voters):
            return []
        return self._change("ALTER", name, *_definition(spec, self._voters, info)) or _changing(name)


def _changing(name: str) -> list[str]:
    return [f"keyspace '{name}' {STILL_CHANGING}"]


def _is_database(name: str) -> bool:
    return name == DEFAULT or is_database_keyspace(name)


def _specs(catalogue: Catalogue, *, with_new: bool = False) -> dict[str, DesiredState]:
    """Return the source's keyspaces, and `with_new` those that are being created."""
    names = {DEFAULT, *filter(catalogue.has_keyspace, catalogue.shard_maps())}
    pending = {name: each for name, each in catalogue.desired.items() if not (each.drop or each.keep_keys)}
    if with_new:
        names |= pending.keys()
    catalogue = replace(catalogue, desired=pending)
    return {name: current_spec(catalogue, name, 0) for name in sorted(names)}


def _with_options_reset(spec: DesiredState, info: dict[str, Any]) -> DesiredState:
    """Add the defaults of the options that only the destination has set, because ALTER would keep those."""
    extra = info.get("options", {}).keys() - spec.options.keys()
    if (
        not extra
        or spec.replication != info["replication"]
        or not (protocol := protocols.load().get(spec.replication))
    ):
        return spec
    values = msgspec.to_builtins(msgspec.convert(spec.options, protocol.options))
    return replace(
        spec, options=spec.options | {name: values[name] for name in sorted(extra & values.keys())}
    )


def _definition(spec: DesiredState, voters: int, info: dict[str, Any]) -> Iterator[str]:
    """Yield the options of CREATE, or of ALTER for the keyspace that KEYSPACE INFO describes.

    Shards are merged only to change the partitioning: each site splits its own.
    """
    yield from ("REPLICATION", spec.replication, "CONSISTENCY", spec.level)
    if spec.replicas:
        yield from ("REPLICAS", str(min(spec.replicas, voters)))
    for option, value in spec.options.items():
        yield from ("OPTION", option, str(value).lower() if isinstance(value, bool) else str(value))
    shards = 1 if spec.partition == RANGE else spec.shards
    if not _has_order(spec, info) or shards > len(info.get("shards", "1")):
        yield from ("PARTITION", spec.partition, "SHARDS", str(shards))
    elif spec.partition != WHOLE:
        yield from ("PARTITION", spec.partition)


def _has_order(spec: DesiredState, info: dict[str, Any]) -> bool:
    return bool((spec.partition == RANGE) == (info.get("partition") == RANGE))


def _has_mode(spec: DesiredState, info: dict[str, Any]) -> bool:
    """Return whether a keyspace behaves as `spec` does for its clients."""
    return (
        (spec.replication, spec.level) == (info["replication"], info["level"])
        and spec.options.items() <= info.get("options", {}).items()
        and _has_order(spec, info)
    )


def _has_size(spec: DesiredState, info: dict[str, Any], voters: int) -> bool:
    replicas = min(spec.replicas, voters)
    has_shards = spec.partition == RANGE or spec.shards <= len(info.get("shards", "1"))
    return has_shards and replicas in (0, info.get("replicas", replicas))
