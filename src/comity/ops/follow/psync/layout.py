"""Tracks which masters the source has, and from whose copy each key is read.

A `Shard` is the local copy of one master. The *holders* of a slot are the shard of its owner, and then those
of any masters to which its keys are moving. The *layout* is the holders of every slot. A source that is no
cluster counts as having one slot.

There are two layouts. A *discovery* asks the servers for the present one. Reads keep to the previous one
until the copies have caught up, because a new holder may not have its keys yet. The discovered layout is then
*adopted*.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

import redis
from redis.crc import key_slot

from comity.ops.follow.psync.replica import now_ms
from comity.ops.follow.psync.shard import Shard
from comity.ops.follow.source import Changes
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.transfer.servers import Address, SourceServers

UNAVAILABLE = (OSError, ValueError, redis.RedisError)
"""The errors with which a request to the source fails."""

Holders = tuple[Shard, ...]


class Layout:
    """The shards of a source, and the holders of its slots."""

    def __init__(self, servers: SourceServers, new_shard: Callable[[dict[str, Any]], Shard]) -> None:
        """`new_shard` begins to follow the master that has the given connection options."""
        self._servers, self._new_shard = servers, new_shard
        self.shards: dict[Address, Shard] = {}
        self.retired: list[Shard] = []
        """The shards whose master has left. They stay readable until the others are complete."""
        self.holders: list[Holders] = []
        """The holders of each slot, as last adopted."""
        self.discovered: list[Holders] = []
        """The holders of each slot at the last discovery."""
        self.discovered_ms = 0
        """When they last changed."""
        self.is_agreed = True
        """Whether no master claimed another's slot at the last discovery."""

    @property
    def is_adopted(self) -> bool:
        """Whether reads follow the last discovery."""
        return self.holders is self.discovered

    def stores(self) -> list[tuple[Shard, ScratchStore]]:
        """Return each copy that can be read."""
        shards = [*self.shards.values(), *self.retired]
        return [(shard, shard.replica.store) for shard in shards if shard.replica]

    def holders_of(self, key: bytes) -> Holders:
        """Return the shards in which to look for a key, in order."""
        if len(self.holders) > 1:
            return self.holders[key_slot(key)]
        return self.holders[0] if self.holders else ()

    def adopt(self, changes: Changes) -> None:
        """Read each slot from its new holders, and add the keys that this may affect to `changes`."""
        old, new = self.holders, self.discovered
        changes.everything |= len(old) != len(new) or len(new) == 1
        if not changes.everything:
            slots = {slot for slot, holders in enumerate(new) if holders != old[slot]}
            for shard, store in self.stores():
                if not any(shard in old[slot] or shard in new[slot] for slot in slots):
                    continue
                for number, database in store.databases.items():
                    for key, _ in database.cells():
                        if key_slot(key) in slots:
                            changes.add(number, key)
        self.holders = new
        while self.retired:
            self.retired.pop().close()

    def discover(self) -> bool:
        """Give a shard to each master that has or receives slots, and find the holders of each slot.

        Return whether the layout is steady: the masters agree on it, and it is that of the last discovery.
        """
        servers = self._servers
        servers.discover()
        owners = servers.owners or servers.masters[:1]
        if None in owners and any(
            owner is None and holders for owner, holders in zip(owners, self.discovered, strict=False)
        ):
            raise ValueError("a slot of the source has lost its master")  # Its keys are not deleted.
        claims = {address: self._own_slots(address) for address in servers.masters if servers.owners}
        arriving = {address: _arriving_slots(words) for address, words in claims.items()}
        self.is_agreed = all(_owns_all(address, words, owners) for address, words in claims.items())
        masters = [address for address in servers.masters if address in owners or arriving[address]]
        for address in masters:
            if address not in self.shards:
                self.shards[address] = self._shard_for(address, owners, masters)
        for address in self.shards.keys() - masters:
            self.retired.append(self.shards.pop(address))
            self.retired[-1].link.close()
        alone: dict[Address | None, Holders] = {address: (shard,) for address, shard in self.shards.items()}
        holders = [alone.get(owner, ()) for owner in owners]
        for address, slots in arriving.items():
            for slot in slots:
                holders[slot] += alone[address]
        if holders == self.discovered:
            return self.is_agreed
        self.discovered, self.discovered_ms = holders, now_ms()
        return False

    def _own_slots(self, address: Address) -> list[bytes]:
        """Return a master's slots as it lists them in CLUSTER NODES. Other nodes learn of a move later."""
        try:
            nodes = self._servers.connection(address).call(b"CLUSTER", b"NODES")
            if not isinstance(nodes, bytes):
                raise ValueError(f"CLUSTER NODES failed: {nodes}")
        except UNAVAILABLE:
            shard = self.shards.get(address)
            if address in self._servers.owners or any(shard in holders[1:] for holders in self.discovered):
                raise
            return []  # It has been replaced, and is not yet marked as failed.
        return next((row[8:] for row in map(bytes.split, nodes.splitlines()) if b"myself" in row[2]), [])

    def _shard_for(self, address: Address, owners: Sequence[Address | None], masters: list[Address]) -> Shard:
        """Return the shard of the master that `address` replaces, which may continue there, or a new one."""
        options = self._servers.options_for(address)
        slots = zip(owners, self.discovered, strict=False)
        previous = {holders[0] for owner, holders in slots if owner == address and holders}
        for old_address, shard in self.shards.items():
            if shard in previous and old_address not in masters:
                shard.link.options = options
                return self.shards.pop(old_address)
        return self._new_shard(options)


def _arriving_slots(words: list[bytes]) -> list[int]:
    """Return the slots that are moving to a master key by key."""
    return [int(found[1]) for word in words if (found := re.match(rb"\[(\d+)-<-", word))]


def _owns_all(address: Address, words: list[bytes], owners: Sequence[Address | None]) -> bool:
    """Return whether `owners` gives a master all the slots that it claims."""
    spans = (word.split(b"-") for word in words if word[:1].isdigit())
    return all(set(owners[int(span[0]) : int(span[-1]) + 1]) == {address} for span in spans)
