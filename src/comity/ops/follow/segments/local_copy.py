"""A copy of a cluster that moves from one complete recovery point to a later one, and notes what changes."""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import IO

from comity.backup.errors import BackupError, DamageError
from comity.backup.format import KeyedValues, Pack, PackName, RestorePoint
from comity.backup.image import Image, apply_commands
from comity.backup.replay import Replay
from comity.keyspaces import databases
from comity.ops.follow.source import Changes, Stored, in_order
from comity.placement import Shards
from comity.store.commands.migration import DELETE_MIGRATED
from comity.store.engines import Engine
from comity.store.engines.layout import HASH_BYTES, VERSION
from comity.store.errors import SnapshotError, StateError
from comity.store.machine.state_machine import StateMachine
from comity.store.state.change_feed import EXPIRED, ChangeFeed
from comity.store.state.probe_keys import is_probe_key, without_probe_keys

MEMORY_BYTES = 8 << 20
"""The limit on cached data, and that on unwritten data."""
MAX_SCAN_SEGMENTS = 20_000
"""The most segments with a leaderless group's values that one scan of that group may span."""
SWEEP_KEYS = 1000


class LocalCopy:
    """The data of the recovery point `point`. Transactions that are in doubt there have no effect yet.

    A group continues from its state unless its base, the start of its restore, lies after the previous point.
    Only then can its log have a gap, or have lost entries with an asynchronous primary. Without
    `has_stores`, the keyspaces of etcd's stores count as absent.
    """

    def __init__(self, engine: Engine, aside: IO[bytes], has_stores: bool) -> None:
        self.point: RestorePoint | None = None
        self.image = Image({})
        self.changes = Changes()
        self.was_encrypted = False
        """Whether a segment has said that the cluster's nodes encrypt their data at rest."""
        self.client_writes = 0
        """A count that grows whenever keys change other than by expiry."""
        self.keyspaces: dict[int, dict[str, Shards]] = {}
        """The shard maps of each database, by keyspace."""
        self._engine, self._aside, self._has_stores = engine, aside, has_stores
        self._replay: Replay | None = None
        self._name: PackName | None = None
        self._database_by_group: dict[int, int] = {}
        """The database of each group that owns keys. The target of a running migration owns none."""
        self._index_before: dict[int, deque[tuple[int, int]]] = defaultdict(
            partial(deque, maxlen=MAX_SCAN_SEGMENTS)
        )
        """For each leaderless group, recent segment numbers, each with the last index applied before it."""

    def continues_to(self, name: PackName) -> bool:
        """Return whether a recovery point is from the same run of the backup process as the copy."""
        return self._name is not None and self._name.run == name.run

    def move_to(
        self, name: PackName, point: RestorePoint, packs: Iterable[tuple[int, Pack]]
    ) -> Iterator[None]:
        """Apply the numbered segments that lead to a point, and yield after each. Raises `BackupError`.

        The copy must not be read until the iteration ends.
        """
        after = self._name.number if self._name is not None and self.continues_to(name) else 0
        before = self.point.groups if self.point is not None else {}
        bases = {number: share.base for number, share in point.groups.items() if share.base}
        continued = {number for number, base in bases.items() if number in before and base.first <= after}
        self.changes.everything |= not after
        for number in before.keys() - continued:
            self._note_all_keys(number)
            self._index_before.pop(number, None)
        if self._replay is None:
            self._replay = Replay(point, self._engine, self._aside, MEMORY_BYTES)
        else:
            self._replay.aim_at(point, continued)
        replay = self._replay
        try:
            for number, pack in packs:
                if number > after:
                    self._apply(replay, number, pack)
                yield
        except (SnapshotError, StateError) as error:
            raise DamageError(f"segment {name} is inconsistent with the preceding ones: {error}") from None
        replay.check_positions(point, f"segment {name}")
        self._adopt(replay.image)
        for number, machine in self.image.machines.items():
            if number not in continued:
                self._note_all_keys(number)
                self._watch(machine)
            elif point.groups[number].group.holders and bases[number] != before[number].base:
                self._delete_unscanned_keys(machine, bases[number].first)
        self._name, self.point = name, point

    def _apply(self, replay: Replay, number: int, pack: Pack) -> None:
        machines = replay.image.machines
        self.was_encrypted |= pack.is_source_encrypted
        for group in {
            piece.group for piece in pack.pieces if isinstance(piece, KeyedValues)
        } & machines.keys():
            self._index_before[group].append((number, machines[group].applied))
        for piece in pack.pieces:
            replay.feed(number, piece)

    def _adopt(self, image: Image) -> None:
        """Switch to the catalogue of a new point. Any key may have changed in a database whose keyspaces or
        shards differ, because a migration's source can be gone before its last entries were captured.
        """
        before, self.keyspaces, self._database_by_group = self.keyspaces, {}, {}
        for name, shards in image.shard_maps.items():
            if name in image.stores and not self._has_stores:
                continue
            database = databases.database_of(image.catalogue, name)
            self.keyspaces.setdefault(database, {})[name] = shards
            self._database_by_group |= dict.fromkeys(shards.groups, database)
        self.changes.databases |= {
            database
            for database in {*before, *self.keyspaces}
            if before.get(database) != self.keyspaces.get(database)
        }
        self.image = image

    def _watch(self, machine: StateMachine) -> None:
        feed = ChangeFeed()
        feed.listen(partial(self._note_entry, feed), wanted=True)
        machine.watch(feed)

    def _note_entry(self, feed: ChangeFeed) -> None:
        if (database := self._database_by_group.get(feed.group)) is None:
            return
        if feed.all_keys_changed:
            self.changes.databases.add(database)
            self.client_writes += 1
        for args, touched in feed.changes_by_command:
            if args[0] != DELETE_MIGRATED:
                self.client_writes += args is not EXPIRED
                for key in touched:
                    self.changes.add(database, key)

    def _note_all_keys(self, group: int) -> None:
        database, changes = self._database_by_group.get(group), self.changes
        if database is None or changes.everything:
            return
        for place, _ in without_probe_keys(self.image.machines[group].context.walk()):
            if database in changes.databases:
                return
            changes.add(database, place[HASH_BYTES:])

    def _delete_unscanned_keys(self, machine: StateMachine, first_segment: int) -> None:
        """Delete the keys that a leaderless group's new scan has not found. Their deletion was missed."""
        marks = self._index_before[machine.group]
        if len(marks) == MAX_SCAN_SEGMENTS and marks[0][0] > first_segment:
            raise BackupError("the scan of a leaderless keyspace took too long; start the import again")
        last_old = next((index for number, index in marks if number >= first_segment), machine.applied)
        position = 0
        while old := list(
            islice(
                (place for place, cell in machine.context.walk(position) if cell[VERSION] <= last_old),
                SWEEP_KEYS,
            )
        ):
            position = int.from_bytes(old[-1][:HASH_BYTES], "big")
            apply_commands(machine, [[b"DEL", place[HASH_BYTES:]] for place in old])

    @property
    def has_writes_in_doubt(self) -> bool:
        """Whether a transaction that writes keys of clients is prepared and not decided."""
        votes = (vote for each in self.image.machines.values() for vote in each.context.txns.votes.values())
        return any(not is_probe_key(key) for vote in votes for key in vote.writes)

    def keys(self, database: int, start: int) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database with its value, from the hash `start` on."""
        return in_order(
            ((key, Stored(machine.context, cell)) for machine, key, cell in walk)
            for keyspace in self.keyspaces.get(database, ())
            for walk in self.image.walks(keyspace, start)
        )

    def keyspace_of(self, database: int, key: bytes) -> str:
        """Return the name of the keyspace that a key belongs in."""
        image = self.image
        return databases.keyspace_of(image.catalogue, database) if database else image.keyspace_of(key)

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return the value that a key has in the group that owns it, or None."""
        image = self.image
        if database not in self.keyspaces or is_probe_key(key):
            return None
        shards = self.keyspaces[database].get(self.keyspace_of(database, key))
        if shards is None or (machine := image.machines.get(shards.group_of(key))) is None:
            return None
        context = machine.context
        if context.rows.hot_bytes > context.cache_bytes:
            context.rotate()
        cell = context.cell(key)
        return None if cell is None else Stored(context, cell)
