"""At a cutover the targets have exactly the keys of the sources, and the sources take no later write.

Logs and external backends are compared. Leaderless groups have no single state at that moment.
"""

from collections.abc import Iterable

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces import catalogue as catalogues
from comity.keyspaces.catalogue import Catalogue, Migration
from comity.keyspaces.migrations import CLEARING, FROZEN
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Claim, Row
from comity.store.engines.memory import MemoryEngine
from comity.store.leaderless.registers import decode_register, expires_ms, first_deadline, has_rows
from comity.store.state.probe_keys import is_probe_key
from comity.store.values.rows import Rows
from comity.store.values.value import Value
from comity_selftest.state_checks.groups import Group
from comity_selftest.state_checks.images import Key, cells_of, context_of, key_of
from comity_selftest.state_checks.steps import broken
from comity_selftest.state_checks.surroundings import Surroundings
from comity_selftest.state_checks.transactions import Outcomes

KIND = "migration"
BACKEND_SKEW_MS = 10_000
"""How far the clock of a node that sweeps a backend may be ahead of the logs' time."""
_UNREAD = b"a collection in several rows"
_NEVER_MS = 1 << 63


class Migrations:
    """Follows the catalogue, as the first replica of the metadata group applies its changes."""

    def __init__(self, surroundings: Surroundings, groups: dict[int, Group], outcomes: Outcomes) -> None:
        self._surroundings, self._groups, self._outcomes = surroundings, groups, outcomes
        self._catalogue = catalogues.EMPTY
        self._decoder = catalogues.CatalogueDecoder()
        self._abandoned_spaces: dict[str, int] = {}
        """The backend's version at the cutover that has taken the keys of each space."""
        self.version = 0
        self.compared_key_count = 0

    def on_catalogue(self, version: int, encoded: bytes) -> None:
        """Check the step from the previous catalogue to this one."""
        before, after = self._catalogue, self._decoder.read(encoded)[0]
        self.version, self._catalogue = version, after
        self._check_abandoned_spaces()
        for move in after.migrations.values():
            if move.desired.drop or move.desired.force:
                self._outcomes.given_up.update(set(move.sources) - set(move.retained_sources))
        for name, move in before.migrations.items():
            following = after.migrations.get(name)
            is_clearing = following is not None and following.stage == CLEARING
            if move.stage == CLEARING and not is_clearing:
                for source in self._logs(move.retained_sources):
                    source.moved_prefix = None
            elif move.stage != CLEARING and is_clearing and move.targets:
                self._check_cutover(name, move, before)

    def _check_abandoned_spaces(self) -> None:
        for space, version in self._abandoned_spaces.items():
            for row in self._surroundings.backend().rows.get(space, {}).values():
                is_late = row.version > version and row.place.startswith(VALUES)
                if is_late and not is_probe_key(key := row.place[PLACE_BYTES:]):
                    broken("fence", f"{key!r} was written to a backend after it had moved away")

    def _logs(self, numbers: Iterable[int]) -> list[Group]:
        return [self._groups[number] for number in numbers if number in self._groups]

    def _check_cutover(self, name: str, move: Migration, catalogue: Catalogue) -> None:
        if move.stage != FROZEN:
            broken(KIND, f"{name} was switched without a freeze")
        claims = {each.number: Claim.parse(each.space) for each in catalogue.keyspaces.values() if each.space}
        prefixes = {each: key_prefix(name) if each in move.retained_sources else b"" for each in move.sources}
        for number in claims.keys() & move.sources:
            space = claims[number].at(move.since)
            if number not in move.retained_sources:
                self._abandoned_spaces[space.name] = self._surroundings.backend().version
            if self._surroundings.backend().fences.get(space.name, space.epoch) < space.epoch:
                broken("fence", f"{name} was switched while its backend still takes the old owner's writes")
        for source in self._logs(move.sources):
            if source.batches.frozen_version < move.since:
                broken(KIND, f"{name} was switched before {source.name} had applied the freeze")
            source.moved_prefix = prefixes[source.machine.group]
            for target in self._logs(move.targets):
                target.requests.inherit(source.requests, len(target.entries), source.moved_prefix)
                target.batches.inherit(source.batches)
        for target in self._logs(move.targets[-1:]):
            target.has_unchecked_sessions = bool(target.requests.executions)
        keys = {number: self._keys_in(number, claims) for number in (*move.sources, *move.targets)}
        known = {number: found for number, found in keys.items() if found is not None}
        if len(known) == len(keys):
            self._compare(name, move, known, prefixes, bool(claims.keys() & keys))

    def _keys_in(self, number: int, claims: dict[int, Claim]) -> dict[bytes, Key] | None:
        if number in claims:
            rows = self._surroundings.backend().rows.get(claims[number].name, {}).values()
            return {row.place[PLACE_BYTES:]: _key_in(row) for row in rows if row.place.startswith(VALUES)}
        group = self._groups.get(number)
        if group is None or not group.is_readable or self._surroundings.damaged_nodes:
            return None
        cells = cells_of(group.machine)
        if len(cells) != context_of(group.machine).keys:  # A fault has taken the disk from under it.
            return None
        return {key: found for key, (found, _) in cells.items()}

    def _compare(
        self,
        name: str,
        move: Migration,
        keys: dict[int, dict[bytes, Key]],
        prefixes: dict[int, bytes],
        has_backend: bool,
    ) -> None:
        assert move.after is not None
        # Each group deletes expired data by its own clock.
        logs = self._logs((0, *keys))
        horizon_ms = max(group.requests.latest_ms for group in logs)
        if has_backend:
            horizon_ms += BACKEND_SKEW_MS
        if any(group.has_rewound for group in logs) or (has_backend and self._surroundings.has_wrong_clocks):
            horizon_ms = _NEVER_MS
        wanted = {
            (move.after.group_of(key), key): found
            for source, prefix in prefixes.items()
            for key, found in keys[source].items()
            if key.startswith(prefix)
        }
        copied = {(target, key): found for target in move.targets for key, found in keys[target].items()}
        is_cache = any(group.has_evicted for group in self._logs(keys))
        for place in sorted(wanted.keys() & copied) if is_cache else wanted | copied:
            original, copy = wanted.get(place), copied.get(place)
            if not (_is_same(original, copy, horizon_ms) or is_probe_key(place[1])):
                broken(KIND, f"{name} was switched with {place[1]!r} as {copy!r:.300}, not {original!r:.300}")
        self.compared_key_count += len(wanted)


def _key_in(row: Row) -> Key:
    assert row.value is not None
    if has_rows(row.value):
        return Key(_UNREAD, expires_ms(row.value), first_deadline(row.value))
    value, _, at_ms = decode_register(row.value, Rows(MemoryEngine(), b"", 0))[1]
    return Key(b"", 1) if value is None else key_of(value, at_ms)


def _is_same(original: Key | None, copy: Key | None, horizon_ms: int) -> bool:
    """Return whether a copy is right. Either group may have deleted what expires by `horizon_ms`."""
    found = [key for key in (original, copy) if key and not 0 < key.expires_ms <= horizon_ms]
    if not found or any(0 < key.field_expires_ms <= horizon_ms for key in (original, copy) if key):
        return True
    if len(found) == 1:
        return False
    first, second = found
    return first.expires_ms == second.expires_ms if _UNREAD in (first[0], second[0]) else first == second


def check_no_write(source: Group, prefix: bytes) -> None:
    """Check that the latest entry of a migration's source has written no key that has moved."""
    context = context_of(source.machine)
    for key, (value, version, at_ms) in context.dirty.items():
        if version == context.index and key.startswith(prefix) and not is_probe_key(key):
            # The log itself changes what expires: it reclaims fields, and may set its clock back.
            has_field_ttls = isinstance(value, Value) and value.kind.has_field_ttls and len(value.trees) > 1
            if not (at_ms or has_field_ttls):
                broken(KIND, f"{key!r} was written after it had moved to another group")
