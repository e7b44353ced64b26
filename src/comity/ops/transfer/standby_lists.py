"""Stores a follower's lists on the standby, where `comity promote --force` finds them after it has died."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import msgspec
import redis

from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks
from comity.store.state.probe_keys import make_probe_key


class ListRefusedError(redis.ResponseError):
    """The standby has refused to read or write a list."""


@dataclass(eq=False)
class StandbyLists:
    """Each list is a hidden key in the keyspace `default`. Use them only while no batch is in flight."""

    links: TargetLinks
    limits: TargetLimits
    run: Callable[[int, bytes, Sequence[Command]], list[Any]]

    def read(self, name: str) -> bytes:
        """Return a list as MessagePack. Raises `ListRefusedError`."""
        commands = [(b"COMITY.CONSISTENCY", b"linearizable"), (b"GET", _key_of(name))]
        _, reply = self.links.repeat(self.limits.database_of(b"default"), commands)
        self.links.close()  # Other keyspaces may not have that level.
        _require(name, reply)
        return reply or msgspec.msgpack.encode(())

    def write(self, name: str, items: Collection[object]) -> None:
        """Replace a list. Raises `ListRefusedError`."""
        key = _key_of(name)
        command = (b"SET", key, msgspec.msgpack.encode(items)) if items else (b"DEL", key)
        _require(name, *self.run(self.limits.database_of(b"default"), key, [command]))


@cache
def _key_of(name: str) -> bytes:
    return make_probe_key(name.replace(" ", "-").encode())


def _require(name: str, reply: Any) -> None:
    if is_error(reply):
        raise ListRefusedError(f"cannot use the standby's list of {name}: {reply}")
