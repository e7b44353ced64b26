"""Generated transactions meet one obstacle each. It decides whether all their writes happen, or none."""

import random
from contextlib import contextmanager

import pytest
from tests.support.backend_cluster import ENGINE
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.formats.versions import FLOOR, SUPPORTED, Formats
from comity.node.txn.execute.on_view import MIN_COMMANDS
from comity.node.txn.route.watch import MAX_KEYS_AT_ONCE

COMMITS, CONFLICTS, REFUSED = "commits", "conflicts", "refused"
KEYS = [f"k:{number}" for number in range(5)]
LAYOUTS = ("SHARDS 1", "SHARDS 3", "SHARDS 2 REPLICAS 1", ENGINE, "REPLICATION chain")
FOREIGN = {"far": ENGINE, "weak": "REPLICATION quorum"}
LIBRARY = "#!lua name=late\nredis.register_function('one', function() return 1 end)"
FORBIDDEN = (
    *(["SWAPDB 1 2"], ["FT.SEARCH index *"], ["KEYSPACE LIST"], ["SAVE"], ["NOSUCH"], ["GET"]),
    *(["HELLO 3", "GET k:0"], ["HELLO 2 AUTH default x", "GET k:0"], ["AUTH default x", "GET k:0"]),
    [("FUNCTION", "LOAD", LIBRARY), "FCALL one 0"],
)
HARMLESS = (
    *("PING", "HELLO", "HELLO 2", "SELECT 0", "SELECT 99999", "FUNCTION FLUSH", "PUBLISH news x"),
    *("OBJECT ENCODING k:0", "LPUSH k:0 wrong-type", "MGET k:1 k:2 k:3", "WATCH k:0", "MULTI", "UNWATCH"),
)
OBSTACLES = (
    *("forbidden_command", "harmless_command", "watched_key") * 5,
    *("revoked_permission", "full_keyspace", "foreign_key", "monitor", "tracking", "eviction_policy") * 2,
    *("expired_watch", "expired_watch", "many_watches", "flush", "long_read", "bad_request_id"),
)


class Life:
    """Each obstacle is a generator, which yields the outcome that the transaction must have."""

    def __init__(self, seed):
        self.rng, self.layout = random.Random(seed), LAYOUTS[seed % len(LAYOUTS)]
        self.cluster = started(formats=Formats(FLOOR, FLOOR) if seed % 3 == 2 else SUPPORTED)
        self.admin, self.values = Client(self.cluster), dict.fromkeys(KEYS, 0)
        self.client, self.extra, self.last, self.before_exec = self.admin, [], "EXEC", None
        for name, layout in {"k": self.layout, **FOREIGN}.items():
            self._change(f"KEYSPACE CREATE {name} {layout}")
        self._reset()

    def run(self):
        for number, obstacle in enumerate(self.rng.sample(OBSTACLES, len(OBSTACLES))):
            self.client, self.extra, self.before_exec = Client(self.cluster, self.rng.randint(1, 3)), [], None
            self.last = self.rng.choice(("EXEC", "EXEC", f"CLIENT ONCE me~comity-txn {number + 1} EXEC"))
            with contextmanager(getattr(self, obstacle))() as outcome:
                self._transact(obstacle, outcome)
            assert self.admin(["MGET", *KEYS]) == self._stored(KEYS), obstacle
            self.client.send("QUIT")

    # -- obstacles

    def forbidden_command(self):
        self.extra = self.rng.choice(FORBIDDEN)
        yield REFUSED

    def harmless_command(self):
        self.extra = self.rng.sample(HARMLESS, 2)
        yield COMMITS

    def foreign_key(self):
        key = f"{self.rng.choice(list(FOREIGN))}:x"
        self.extra = [f"SET {key} 1"]
        yield REFUSED
        assert self.admin(f"GET {key}") is None

    def bad_request_id(self):
        self.last = f"CLIENT ONCE {self.rng.choice(('me 0', 'me x', 'm' * 200 + ' 1'))} EXEC"
        yield REFUSED

    def revoked_permission(self):
        self._change("ACL SETUSER app reset on nopass ~* +@all")
        assert self.client("AUTH app x") == OK
        self.before_exec = f"ACL SETUSER app {self.rng.choice(('resetkeys', '-incr -eval -evalsha'))}"
        yield REFUSED

    def full_keyspace(self):
        if self.layout == ENGINE:  # A backend has no such limit.
            yield COMMITS
            return
        self.extra, self.before_exec = ["MSET k:0 0 k:1 0 k:2 0"], "CONFIG SET k:maxmemory 1"
        if self.rng.random() < 0.5:
            self._change(self.before_exec)
        yield REFUSED
        self._change("CONFIG SET k:maxmemory 0")

    def eviction_policy(self):
        self._change("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru")
        self.extra = self.rng.choice(([], ["OBJECT IDLETIME k:0"]))
        yield COMMITS
        self._change("CONFIG SET maxmemory 0 maxmemory-policy noeviction")

    def watched_key(self, others=0):
        assert self.client(["WATCH", *(f"k:absent{n}" for n in range(others)), "k:watched"]) == OK
        key = self.rng.choice(("k:watched", "k:unwatched"))
        assert self.admin(f"INCR {key}") > 0
        yield CONFLICTS if key == "k:watched" else COMMITS

    def many_watches(self):
        yield from self.watched_key(20 if self.layout == ENGINE else MAX_KEYS_AT_ONCE)

    def expired_watch(self):
        expire = self.rng.choice(("PEXPIRE k:hash 100", "HPEXPIRE k:hash 100 FIELDS 1 a"))
        assert self.client.pipeline("HSET k:hash a 1 b 2", expire, "WATCH k:hash")[-1] == OK
        self.cluster.run(1500)
        yield CONFLICTS

    def flush(self):
        assert self.client("WATCH k:0") == OK
        self._change("FLUSHALL")
        self._reset()
        yield CONFLICTS

    def monitor(self):
        monitor = Client(self.cluster, self.client.node)
        assert monitor("MONITOR") == OK
        yield COMMITS
        assert any(b'"k:' in line for line in monitor.receive())
        monitor.send("QUIT")

    def tracking(self):
        reader = Client(self.cluster, self.rng.randint(1, 3))
        replies = reader.pipeline("HELLO 3", "CLIENT TRACKING ON", "MULTI", ["MGET", *KEYS], "EXEC")
        assert replies[4] == [self._stored(KEYS)]
        yield COMMITS
        assert (replies[5:] or reader.receive())[0][0] == b"invalidate"  # It may come early.
        reader.send("QUIT")

    def long_read(self):
        """A long transaction of reads sees the state before the write or after it."""
        keys, reader = self.rng.choices(KEYS, k=MIN_COMMANDS), Client(self.cluster, self.rng.randint(1, 3))
        before = self._stored(keys)
        reader.send("WATCH k:absent", "MULTI", *(f"GET {key}" for key in keys), "EXEC")
        yield COMMITS
        assert reader.receive(len(keys) + 3)[-1] in (before, self._stored(keys))

    # -- steps

    def _transact(self, obstacle, outcome):
        keys = self.rng.sample(KEYS, self.rng.randint(1, 3))
        commands = ["MULTI", *map(self._increment, keys), *self.extra]
        if self.before_exec or self.rng.random() < 0.5:
            self.client.pipeline(*commands)
            if self.before_exec:
                self._change(self.before_exec)
            reply = self.client(self.last)
        else:
            reply = self.client.pipeline(*commands, self.last)[-1]
        found = {list: COMMITS, type(None): CONFLICTS, str: REFUSED}[type(reply)]
        assert found == outcome, f"{obstacle} on {self.layout}: {commands} and {self.last} gave {reply}"
        if outcome == COMMITS:
            self.values |= {key: self.values[key] + 1 for key in keys}
            assert reply[: len(keys)] == [self.values[key] for key in keys]

    def _increment(self, key):
        if self.last != "EXEC" or self.rng.random() < 0.7:
            return f"INCR {key}"
        script = "return redis.call('INCR', KEYS[1])"
        sha = self.admin(("SCRIPT", "LOAD", script))
        return self.rng.choice((("EVAL", script, 1, key), ("EVALSHA", sha, 1, key)))

    def _stored(self, keys):
        return [b"%d" % self.values[key] for key in keys]

    def _reset(self):
        self.values = dict.fromkeys(KEYS, 0)
        assert set(self.admin.pipeline(*(f"SET {key} 0" for key in KEYS))) == {OK}

    def _change(self, command):
        assert self.admin(command) == OK
        self.cluster.run(200)
        run_until_settled(self.cluster)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 60))])
@pytest.mark.usefixtures("state_checks")
def test_transaction_has_the_outcome_that_its_obstacle_demands(seed):
    Life(seed).run()
