"""A migration carries over the last state of keys that are deleted and created again while it catches up.

Each key has one client, which therefore knows every reply in advance.
"""

from itertools import count, cycle
from typing import ClassVar

from tests.simulation.one_server.clients import Call, Judge

from comity.keyspaces.migrations import COPYING
from comity.units import MILLISECOND_NS

KEYSPACE = "split"
KEYS_PER_CLIENT = 4
MAX_CREATIONS = 60
COLD = [f"{KEYSPACE}:cold:{number}" for number in range(48)]
KEPT = 12
"""The other cold keys are deleted first, so that the migration's walk has to cross their tombstones."""
FORMS = (
    ("SET @ # NX", "OK", "GET @"),
    ("RPUSH @ #", 1, "LINDEX @ -1"),
    ("HSET @ field #", 1, "HGET @ field"),
)
"""A command that creates a key, its reply if the key is new, and a command that reads the value."""


class HotKeys(Judge):
    name = "hot-keys"
    NEEDS: ClassVar = {"migration": 1, "created again": 12}

    def setup(self):
        return [*(f"SET {key} {'.' * 100}" for key in COLD), *(f"DEL {key}" for key in COLD[KEPT:])]

    def clients(self):
        self._numbers = count()
        return (self._operator(), *map(self._owner, self.stream.shuffled(self.nodes)[:2]))

    @property
    def _migration_stages(self):
        hosts = [process.host for process in self.cluster.processes.values() if process.host]
        found = (host.metadata_group.catalogue.migrations.get(KEYSPACE) for host in hosts)
        return {each.stage for each in found if each}

    def _operator(self):
        connection = self.connect(self.stream.pick(self.nodes))
        for shards in cycle((4, 1)):
            yield self.beat()
            if self.is_ending or not self.lacking:
                return
            yield connection, (call := Call([f"KEYSPACE ALTER {KEYSPACE} SHARDS {shards}"]))
            while self._migration_stages:
                yield self.beat()
            yield connection, (read := Call([f"EXISTS {' '.join(COLD)}"]))
            self.require(not read.is_ok or read.replies == [KEPT], f"{KEPT} of these keys exist", read)
            self.evidence["migration"] += call.is_ok and read.is_ok

    def _owner(self, node):
        """`keys` has the command that reads each key, and its value, which is None after a deletion."""
        connection, keys = self.connect(node), {}

        while not self.is_ending:
            while len(keys) < KEYS_PER_CLIENT:
                keys[f"{KEYSPACE}:hot:{next(self._numbers)}"] = ("GET @", None)
            if COPYING in self._migration_stages and self.evidence["created again"] < MAX_CREATIONS:
                yield from self._toggle(connection, keys)
            else:
                yield 10 * MILLISECOND_NS
        for key, (read, value) in keys.items():
            yield connection, (call := Call([read.replace("@", key)]))
            self.require(not call.is_ok or call.replies == [value], f"the key's last value is {value}", call)

    def _toggle(self, connection, keys):
        """Delete a key that exists, or else create it."""
        key, number = self.stream.pick([*keys]), str(next(self._numbers))
        create, created, read = self.stream.pick(FORMS)
        exists = keys[key][1] is not None
        command, expected = ("DEL @", 1) if exists else (create, created)
        yield connection, (call := Call([command.replace("@", key).replace("#", number)]))
        if call.is_ok:
            self.require(call.replies == [expected], f"the key's last value is {keys[key][1]}", call)
            keys[key] = (read, None if exists else number)
            self.evidence["created again"] += not exists
        elif call.outcome == "info":
            del keys[key]
