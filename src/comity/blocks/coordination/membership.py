"""A group in the store: a hash with one expiring field for each member.

A member's field is a lease, and the member keeps it as a candidate keeps the lead. So renewal, expiry and the
return after a loss follow the rules of `Lease` and `Election`.
"""

import re
from typing import NamedTuple

from comity.blocks.coordination.checks import LOG
from comity.blocks.coordination.election import _BaseElection
from comity.blocks.coordination.locks import _BaseLock
from comity.client.lease_scripts import SURVIVE_OUTAGES
from comity.client.lease_waits import Place, text
from comity.client.runtimes import Runtime

PUT = f"""{SURVIVE_OUTAGES}
local name, id, version, data, duration, condition = unpack(ARGV)
local held = redis.call('HGET', KEYS[1], name)
local held_id, held_version = string.match(held or '', '^(%x+) (%d+) ')
if held and not held_id then return 0 end
local is_own = held_id == id
if not (is_own or condition == 'always' or (condition == 'if-free' and not held)) then return 0 end
if not is_own or tonumber(held_version) < tonumber(version) then
  held = id .. ' ' .. version .. ' ' .. data
end
if duration == '0' then
  redis.call('HDEL', KEYS[1], name)
else
  redis.call('HSETEX', KEYS[1], 'PX', duration, 'FIELDS', 1, name, held)
end
survive_outages(KEYS[1], name)
return 1
"""
"""The Lua script that takes or extends a member's field, or frees it if the duration is 0.

The version keeps a delayed request from bringing back older data.
"""
_ENTRY = re.compile(r"([0-9a-f]+) (\d+) (.+)")


class Entry(NamedTuple):
    """The value of a member's field."""

    incarnation: str
    """A new ID for each time that a process joins."""
    version: int
    data_json: str


class SharedRuntime(NamedTuple):
    """Stands for a store whose runtime has been chosen, for threads or asyncio."""

    runtime: Runtime


class MemberLease(_BaseLock):
    """The lease on one name in a group.

    The first join replaces any member of that name, so a restarted process need not wait for its old lease.
    Later joins wait until the name is free, so two live processes do not keep replacing each other.
    """

    _IS_ASYNC, _OTHER_FORM = False, ""

    def __init__(self, store: SharedRuntime, name: str, lease_s: float, accept_lost_writes: bool) -> None:
        super().__init__(store, name, 1, lease_s, "", accept_lost_writes=accept_lost_writes)
        self._key = f"{name}.members"
        self.incarnation = ""
        """That of the latest join, or "" before the first."""
        self.versioned_data = 0, "null"

    async def read_entries(self) -> dict[str, Entry]:
        """Return every member's entry, in the order of their names."""
        await self._check_keyspace()
        reply = await self._execute("COMITY.AT", "linearizable", "HGETALL", self._key)
        pairs = reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
        entries = {}
        for name, value in sorted(pairs):
            if not (match := _ENTRY.fullmatch(text(value))):
                raise ValueError(f"the key {self._key!r} does not hold a group; use another name")
            entries[text(name)] = Entry(match[1], int(match[2]), match[3])
        return entries

    async def send_data(self) -> None:
        """Store the current data ahead of the next renewal."""
        await self._keep(self.incarnation, self._lease_ms)

    async def _has_same_holders(self, owner: str) -> bool:
        entry = (await self.read_entries()).get(self._label)
        return entry is not None and not owner.startswith(entry.incarnation)

    async def _take(self, owner: str, place: Place, *, will_wait: bool) -> int:
        """A name has no queue, so `place` polls."""
        if self._lapsed_value and await self._put(self._lapsed_value, self._lease_ms, "if-own"):
            return 1  # Its field has outlasted an outage, so watchers see no change.
        self._lapsed_value = ""
        if not await self._put(owner, self._lease_ms, "if-free" if self.incarnation else "always"):
            return 0
        self.incarnation = owner.partition(" ")[0]
        return 1  # A member has no fencing token.

    def _hold(self, owner: str, number: int, sent_s: float) -> None:
        super()._hold(self.incarnation, number, sent_s)

    async def _keep(self, owner: str, duration_ms: int) -> bool:
        is_kept = await self._put(owner, duration_ms, "if-own")
        if duration_ms and not is_kept and self.held:
            LOG.warning(
                "%r is out of the group %r; does another process use its name?", self._label, self.name
            )
        return is_kept

    async def _put(self, owner: str, duration_ms: int, condition: str) -> bool:
        words = self._label, owner.partition(" ")[0], *self.versioned_data, duration_ms, condition
        return bool(await self._eval(PUT, [self._key], *words))


class Membership(_BaseElection[SharedRuntime]):
    """Keeps a process in a group: it is a member while it leads the election for its own name."""

    _IS_ASYNC = False

    def _new_lock(
        self, store: SharedRuntime, name: str, lease_s: float, accept_lost_writes: bool
    ) -> MemberLease:
        self.lease = MemberLease(store, name, lease_s, accept_lost_writes)
        return self.lease
