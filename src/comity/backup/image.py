"""A cluster's restored data at one point in time (an image), as one in-process state machine per replication
group.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

from comity.formats.keyspace_names import key_prefix, label_of, store_key
from comity.formats.versions import WITH_GUARDED_STORES
from comity.keyspaces import databases, spared
from comity.keyspaces.catalogue import DEFAULT, Catalogue, CatalogueDecoder
from comity.keyspaces.migrations import METADATA_SHARDS
from comity.keyspaces.stores import may_be_store
from comity.node.groups.log.byzantine import decode_block_contents
from comity.node.runtime.messages.backup import Group
from comity.placement import WHOLE, Shards
from comity.protocols.quorum.arithmetic import SIBLINGS
from comity.replica import Committed, EntryKind
from comity.store.commands.siblings import split_siblings
from comity.store.commands.two_phase import encode_decide
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.store.state.probe_keys import count_probe_keys, without_probe_keys
from comity.store.state.txn_table import TxnId
from comity.store.types.revisioned.versions import map_at

WITH_SIBLING_CONTEXTS = 11
"""The first cluster format whose backups hold all siblings of a key."""
NO_ORIGIN = (0, 0)
"""The (node ID, incarnation) given to the state machines of a restore. It matches no node that proposed a log
entry, so applying entries produces no client replies.
"""
FLUSH_BYTES = 32 << 20
"""The amount of unwritten data above which a restore flushes to the storage engine."""


def apply(machine: StateMachine, entry: Committed) -> None:
    """Apply a committed log entry to a state machine, as a node would."""
    if entry.kind != EntryKind.COMMAND:
        machine.advance(entry.index, entry.term)
    elif isinstance(machine, ByzantineStateMachine):
        machine.apply_block(entry.index, entry.term, *decode_block_contents(entry.payload)[:3])
    else:
        machine.apply(entry.index, entry.term, entry.payload)
    _publish_changes(machine)


def apply_commands(machine: StateMachine, commands: list[list[bytes]]) -> None:
    """Apply commands as a synthetic next log entry, proposed by the unused node ID 0."""
    index = machine.applied + 1
    batch = encode_batch(0, 1, index, 0, 2, commands, machine.frozen_version)
    machine.apply(index, machine.applied_term, encode_proposal(0, [batch]))
    _publish_changes(machine)


def _publish_changes(machine: StateMachine) -> None:
    if machine.changes.enabled:
        machine.changes.publish(machine.group)


def flush(machine: StateMachine) -> None:
    """Write a state machine's dirty data to its storage engine, to free memory."""
    if (job := machine.begin_flush()) is not None:
        job.run()
        machine.end_flush(job)


def _empty_cache(machine: StateMachine) -> None:
    """Evict both the hot and the cold half of a state machine's read cache."""
    machine.context.rotate()
    machine.context.rotate()


@dataclass(eq=False)
class Image:
    """The restored state of all replication groups of a cluster. A group without a state machine is empty.

    It also counts the in-doubt transactions that the restore resolved, and the state digests from live
    replicas that the restored state has matched.
    """

    groups: dict[int, Group]
    machines: dict[int, StateMachine] = field(default_factory=dict)
    resolved_transactions: int = 0
    matched_digests: int = 0
    adopt_external: bool = False
    """Whether a cluster restored from this image takes over the old cluster's data in external backends."""
    keeps_reporting: bool = False
    """Whether such a cluster sends alerts and traces where the old one did, which a mere copy must not."""
    siblings: dict[int, dict[bytes, list[bytes]]] = field(default_factory=dict)
    """By group, all values of the keys that have several; see `split_siblings`. `machines` has the newest."""
    is_stored: bool = False
    """Whether the storage engine has the whole state, as it does after `release_memory`."""

    def apply_copies(self, group: int, copies: Mapping[bytes, list[list[bytes]]]) -> None:
        """Store keys that were read from a leaderless group."""
        siblings, commands = self.siblings.setdefault(group, {}), []
        for key, copy in copies.items():
            newest, values = split_siblings(copy)
            commands += newest
            if values:
                siblings[key] = values
            else:
                siblings.pop(key, None)
        apply_commands(self.machines[group], commands)

    def siblings_of(self, keyspace: str) -> dict[bytes, list[bytes]]:
        """Return the `siblings` of a keyspace."""
        groups = self.shard_maps[keyspace].groups if keyspace in self.shard_maps else ()
        return {key: values for number in groups for key, values in self.siblings.get(number, {}).items()}

    def uncopied_siblings(self, keyspace: str) -> list[str]:
        """Return a warning if a keyspace may have had siblings that its nodes did not send."""
        if self.catalogue.format >= WITH_SIBLING_CONTEXTS or not any(
            group.options.get("conflicts") == SIBLINGS for group in self.catalogue.groups_of(keyspace)
        ):
            return []
        return [
            f"{self.label_of(keyspace)}: only the newest sibling of each key is copied from a cluster "
            f"before format {WITH_SIBLING_CONTEXTS}"
        ]

    def dropped_siblings(self, keyspace: str) -> list[str]:
        """Return a warning if a copy of a keyspace's `cells` lacks values."""
        if not (siblings := self.siblings_of(keyspace)):
            return self.uncopied_siblings(keyspace)
        return [
            f"{self.label_of(keyspace)}: only the newest sibling is copied, for {len(siblings):,} of its "
            f"keys, such as {repr(min(siblings)[:100])[1:]}"
        ]

    @cached_property
    def catalogue(self) -> Catalogue:
        """The catalogue (keyspaces, users and settings) in the restored metadata group."""
        return CatalogueDecoder().read(self.machines[0].catalogue[1])[0]

    @cached_property
    def shard_maps(self) -> dict[str, Shards]:
        """The shard map of each keyspace whose data is in the image."""
        fixed = {
            group.name: Shards(WHOLE, (b"",), (number,))
            for number, group in self.groups.items()
            if number and group.fixed
        }
        held = {
            name: shards
            for name, shards in self.catalogue.shard_maps().items()
            if name not in self.external_keyspaces
        }
        return {DEFAULT: METADATA_SHARDS, **held, **fixed}

    @cached_property
    def external_keyspaces(self) -> dict[str, str]:
        """The keyspaces stored in external backends, each with its backend URL."""
        groups = (group for name in self.catalogue.shard_maps() for group in self.catalogue.groups_of(name))
        return {group.keyspace: group.options["url"] for group in groups if group.space}

    @cached_property
    def stores(self) -> list[str]:
        """The keyspaces of etcd's stores. In format 17, each has no mark, and no key but its map."""
        if self.catalogue.format >= WITH_GUARDED_STORES:
            return [name for name in spared.reserved_in(self.catalogue) if name in self.shard_maps]
        return [name for name in self.shard_maps if may_be_store(self.catalogue, name) and self._is_map(name)]

    def _is_map(self, keyspace: str) -> bool:
        key, shards = store_key(keyspace), self.shard_maps[keyspace]
        machine = self.machines.get(shards.group_of(key))
        if machine is None or map_at(machine.context, key) is None:
            return False
        contexts = [self.machines[number].context for number in shards.groups if number in self.machines]
        return sum(each.keys - count_probe_keys(each.walk) for each in contexts) == 1

    @cached_property
    def unprefixed_keyspace(self) -> str:
        """The keyspace of the keys in database 0 that are in no named keyspace. SWAPDB can change it."""
        return databases.keyspace_of(self.catalogue, 0)

    @cached_property
    def _keyspace_by_prefix(self) -> dict[bytes, str]:
        names = (*self.shard_maps, *self.external_keyspaces)
        return {key_prefix(name): name for name in names if key_prefix(name)}

    def keyspace_of(self, key: bytes) -> str:
        """Return the name of the keyspace that a key of database 0 belonged to."""
        return self._keyspace_by_prefix.get(key[: key.find(b":") + 1], self.unprefixed_keyspace)

    def label_of(self, keyspace: str) -> str:
        """Return how to call a keyspace in text for people."""
        return label_of(keyspace, databases.database_of(self.catalogue, keyspace))

    def resolve_transactions(self, decided: Mapping[TxnId, bool] | None = None) -> None:
        """Resolve in-doubt transactions: commit if all participants prepared or one committed, else abort.
        The outcomes in `decided` take precedence.
        """
        txn_tables = {number: machine.context.txns for number, machine in self.machines.items()}
        votes = {
            name: vote.participants for ledger in txn_tables.values() for name, vote in ledger.votes.items()
        }
        self.resolved_transactions = len(votes)
        for name, participants in votes.items():
            known = [number for number in participants if number in txn_tables]
            voted = [number for number in known if name in txn_tables[number].votes]
            outcomes = [txn_tables[number].outcomes.get(name) for number in known]
            committed = len(voted) == len(participants) or any(each and each.committed for each in outcomes)
            committed = (decided or {}).get(name, committed)
            for number in voted:
                apply_commands(self.machines[number], [encode_decide(name, participants, committed, 0)])

    def release_memory(self) -> None:
        """Move all keys to the storage engine's files. A scan of the image needs none of them in memory.

        Do not call this on a salvaged image: it would write to the survivors' data directories.
        """
        for machine in self.machines.values():
            flush(machine)
            _empty_cache(machine)
        for engine in {machine.engine for machine in self.machines.values()}:
            engine.sync()
        self.is_stored = True

    def cells(self, keyspace: str) -> Iterator[tuple[StateMachine, bytes, Cell]]:
        """Yield (state machine, key, stored record) for each unexpired key of a keyspace, except the
        consistency probe's keys. A key appears once, even if an unfinished migration left it in two groups.
        """
        return chain.from_iterable(self.walks(keyspace))

    def walks(self, keyspace: str, start: int = 0) -> list[Iterator[tuple[StateMachine, bytes, Cell]]]:
        """Return each group's part of `cells`, in the order of the keys' hashes from `start` on."""
        machines = (self.machines.get(number) for number in self.shard_maps[keyspace].groups)
        return [self._walk(keyspace, machine, start) for machine in machines if machine is not None]

    def _walk(
        self, keyspace: str, machine: StateMachine, start: int
    ) -> Iterator[tuple[StateMachine, bytes, Cell]]:
        context, is_foreign = machine.context, self.foreign_key_test(keyspace)
        for place, cell in without_probe_keys(context.walk_unexpired(start)):
            key = place[HASH_BYTES:]
            if is_foreign is None or not is_foreign(key):
                yield machine, key, cell
            if context.rows.hot_bytes > context.cache_bytes:
                context.rotate()
        _empty_cache(machine)

    def foreign_key_test(self, keyspace: str) -> Callable[[bytes], bool] | None:
        """Return a test for the keys that a migration has left in a keyspace's groups, and that belong to
        another keyspace. Return None if there can be no such key.
        """
        if databases.database_of(self.catalogue, keyspace):  # There, a key's prefix has no meaning.
            return None
        if keyspace == self.unprefixed_keyspace and not self._keyspace_by_prefix:
            return None
        return lambda key: self.keyspace_of(key) != keyspace

    def count_keys(self, keyspace: str) -> int:
        """Return the approximate number of keys in a keyspace."""
        machines = (self.machines.get(number) for number in self.shard_maps[keyspace].groups)
        return sum(machine.stats()["keys"] for machine in machines if machine is not None)
