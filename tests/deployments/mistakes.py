"""A generated operator in virtual time, who destroys data and gets it back with the real commands.

The model is what a client read before the mistake. A part is a database's number or a keyspace's name.
"""

import json
import time
from collections import Counter
from functools import partial
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import redis
from tests.deployments.machines import BackupProcess, comity
from tests.deployments.network import NodeProcess
from tests.deployments.site import isolate
from tests.deployments.small_cluster import HOSTS, URL, SmallCluster

from comity.backup.errors import format_time
from comity.formats.resp import as_mapping
from comity.ops.transfer.connection import BulkConnection
from comity.server.config import ServerConfig

PARTS = 0, 1, 2, "k"
MISTAKES = "FLUSHDB", "SWAPDB", "KEYSPACE DROP", "FT.DROPINDEX", "FLUSHALL"
MISHAPS = "ctrl-c", "write", "flush", "crash", "swap", "reset"
COPY_MISHAPS = "ctrl-c", "flush", "crash", "reset"
TYPES = {
    "string": ("SET {} {}", "GET {}"),
    "hash": ("HSET {} f {}", "HGETALL {}"),
    "list": ("RPUSH {} {}", "LRANGE {} 0 -1"),
    "set": ("SADD {} {}", "SORT_RO {}"),
    "zset": ("ZINCRBY {} {} m", "ZRANGE {} 0 -1 WITHSCORES"),
    "stream": ("XADD {} * f {}", "XRANGE {} - +"),
}
INDEX, SETTING = "index", "setting"


class Item(NamedTuple):
    part: int | str
    kind: str
    """One of `TYPES`, `INDEX` or `SETTING`."""
    name: str


class WrongRestore(AssertionError):
    """A command's claim does not match the data."""


def prefix_of(part):
    return f"{part}:" if isinstance(part, str) else ""


def select(part):
    return "--keyspace" if prefix_of(part) else "--database", part


def only(state, condition):
    return {item: value for item, value in state.items() if condition(item)}


def differences(found, expected):
    """Compare two states, which give each item's value and expiry time. An expired key counts as absent."""
    now_ms = 1000 * time.time()
    found, expected = (
        {item: each for item, each in state.items() if not 0 < each[1] <= now_ms}
        for state in (found, expected)
    )
    pairs = {item: (found.get(item), expected.get(item)) for item in found | expected}
    return {item: pair for item, pair in pairs.items() if pair[0] != pair[1]}


def require(claim, found, expected, condition=bool):
    if wrong := only(differences(found, expected), condition):
        raise WrongRestore(f"{claim}, but these are (found, expected): {wrong}")


class Mistakes:
    def __init__(self, home, seed, monkeypatch):
        self.home, self.seed, self.random, self.counts = home, seed, Random(seed), Counter()
        self.cluster = SmallCluster(home, self.random, monkeypatch, "default")
        isolate(home, seed, monkeypatch)
        monkeypatch.setattr("comity.ops.restore.undo.WATCH_KEYS", 3)
        monkeypatch.setattr("comity.ops.restore.live_target.PROGRESS_KEYS", 2)
        monkeypatch.setattr("comity.ops.restore.live_target.WATCH_KEYS", 4)
        self.target, self.backup = f"file://{home}/backup", None

    def run(self, rounds):
        """Return how often each situation occurred."""
        try:
            for node in HOSTS:
                self.cluster.start(node)
            time.sleep(3)
            self._start_backup()
            for number in range(self.seed * rounds, (self.seed + 1) * rounds):
                self._prepare()
                at, saved = self._recovery_point()
                self._undo(MISTAKES[number % len(MISTAKES)], MISHAPS[number % len(MISHAPS)])
                self._copy(at, saved, COPY_MISHAPS[number % len(COPY_MISHAPS)])
            self._lose_the_cluster(at, saved)
        finally:
            if self.backup:
                self.backup.kill()
            self.cluster.close()
        return self.counts

    # -- the application

    def _send(self, part, *lines, wait_s=0):
        """Return the replies. The backup runs only during `wait_s`."""
        options = {"host": min(self.cluster.network.nodes), "db": 0 if prefix_of(part) else part}
        connection = BulkConnection(options)
        connection.send([line.split() for line in lines])
        if wait_s:
            time.sleep(wait_s)
        replies = list(connection.receive(len(lines)))
        connection.close()
        assert not any(isinstance(each, Exception) for each in replies), (lines, replies)
        return replies

    def _read(self):
        state = {}
        for database in range(4):
            keys, indexes = self._send(database, "KEYS *", "FT._LIST")
            for key in sorted(map(bytes.decode, keys + indexes)):
                keyspace, _, name = key.rpartition(":")
                item = Item(keyspace or database, name.partition("-")[0], name)
                if item.kind == INDEX:
                    (info,) = self._send(database, f"FT.INFO {key}")
                    state[item] = [as_mapping(info)[b"attributes"], -1]
                else:
                    state[item] = self._send(database, TYPES[item.kind][1].format(key), f"PEXPIRETIME {key}")
        if limit := json.loads(self._send(0, "CONFIG DESCRIBE")[0]).get("k:maxmemory"):
            state[Item("k", SETTING, "maxmemory")] = [limit["value"], -1]
        return state

    def _write(self, part, count):
        for kind in self.random.choices([*TYPES, "hash"], k=count):
            key = f"{prefix_of(part)}{kind}-{self.random.randrange(2)}"
            then = self.random.choice(("PERSIST {}", "PERSIST {}", "EXPIRE {} 3", "EXPIRE {} 900", "DEL {}"))
            self._send(part, TYPES[kind][0].format(key, self.random.randrange(1000)), then.format(key))

    def _create_index(self, part):
        prefix, field = prefix_of(part), self.random.choice(("TAG", "TEXT", "NUMERIC"))
        if f"{prefix}index".encode() not in self._send(part, "FT._LIST")[0]:
            self._send(part, f"FT.CREATE {prefix}index PREFIX 1 {prefix}hash SCHEMA f {field}")

    def _has_keyspace(self, name):
        return any(row[0] == name.encode() for row in self._send(0, "KEYSPACE LIST")[0])

    def _prepare(self):
        if not self._has_keyspace("k"):
            mode = self.random.choice(("raft", "raft SHARDS 2", "chain", "primary-backup"))
            self._send(0, f"KEYSPACE CREATE k REPLICATION {mode} SPAREDFROM flushdb")
            time.sleep(1)
            self._send(0, "CONFIG SET k:maxmemory 50000000")
        for part in PARTS:
            self._write(part, 6)
            self._create_index(part)

    # -- the commands

    def _start_backup(self):
        with patch("comity.cli.backup._serve") as serve:
            comity("backup", "run", self.target, "--url", URL, "--spool", self.home / "spool")
        self.backup = BackupProcess(*serve.call_args.args)
        self.cluster.network.each_second = self.backup.step

    def _recovery_point(self):
        now_ms, spool = 1000 * time.time(), self.backup.service.spool
        self.cluster.wait_until("the backup is current", lambda: spool.newest_ms > now_ms + 1)
        time.sleep(0.01)
        return format_time(spool.newest_ms), self._read()

    def _restore(self, *options, before_request=bool):
        """Return the result and the number of requests. `before_request` gets the number of each."""
        send, count, is_nested = BulkConnection.send, 0, False

        def counted(connection, commands):
            nonlocal count, is_nested
            if not is_nested:
                count, is_nested = count + 1, True
                try:
                    before_request(count)
                finally:
                    is_nested = False
            send(connection, commands)

        with patch.object(BulkConnection, "send", counted):
            done = comity("restore", self.target, "--url", URL, *options)
        print(*options, f"exits with {done.returncode} after {count} requests\n{done.stdout}{done.stderr}")
        return done, count

    def _strike(self, mishap, part):
        print(f"mishap: {mishap} in {part}")
        self.counts[mishap] += 1
        match mishap:
            case "ctrl-c":
                raise KeyboardInterrupt
            case "reset":
                raise redis.ConnectionError("Connection reset by peer")
            case "crash":
                self.cluster.stop(node := self.random.choice(list(HOSTS)))
                self.cluster.start(node)
            case "write":
                self._send(part, f"SET {prefix_of(part)}string-late{self.counts[mishap]} 1")
            case "flush":
                self._send(part, "FLUSHALL" if prefix_of(part) else "FLUSHDB")
            case "swap":
                self._send(0, "SWAPDB 1 2")

    def _attempt(self, options, is_in_scope, expected, mishap="", part=0, request=0):
        """Restore with a mishap before one request, check the claims, and return the number of requests."""
        start, around, struck = self._read(), [], self.counts[mishap]

        def before_request(number):
            if number == request and mishap in ("write", "flush"):
                around.append(self._read())
                self._strike(mishap, part)
                around.append(self._read())
            elif number == request:
                self._strike(mishap, part)

        done, requests = self._restore(*options, before_request=before_request)
        has_struck = self.counts[mishap] > struck
        if has_struck and mishap == "swap":
            self._send(0, "SWAPDB 1 2")
        elif has_struck and mishap == "crash":
            time.sleep(3)
        states = [start, *around, end := self._read()]
        for earlier, later in zip(states[::2], states[1::2], strict=True):
            require("other data is left alone", later, earlier, lambda item: not is_in_scope(item))
            admits_changes = "partly restored" in done.stderr or "is incomplete" in done.stderr
            if "nothing was changed" in done.stderr or (done.returncode and not admits_changes):
                require("it reports no change", later, earlier)
        if not done.returncode:
            # A client's write may follow the last comparison.
            late = differences(*around) if around and mishap == "write" else {}
            require("it is restored", end, expected, lambda item: is_in_scope(item) and item not in late)
        elif not has_struck:
            raise WrongRestore(f"it fails without a reason: {done.stderr}")
        self.counts["failures" if done.returncode else "restores"] += 1
        return requests

    def _refused(self, reason, *options):
        start = self._read()
        done, requests = self._restore(*options)
        assert done.returncode, reason
        assert reason in done.stderr
        require("it is refused", self._read(), start)
        return requests

    # -- in place

    def _make_mistake(self, mistake):
        """Return the event's number and the affected parts."""
        part = self.random.choice(PARTS)
        line, parts = {
            "FLUSHDB": ("FLUSHDB", [0 if prefix_of(part) else part]),
            "FLUSHALL": ("FLUSHALL", PARTS),
            "SWAPDB": ("SWAPDB 1 2", [1, 2]),
            "KEYSPACE DROP": ("KEYSPACE DROP k DELETE", ["k"]),
            "FT.DROPINDEX": (f"FT.DROPINDEX {prefix_of(part)}index DD", [part]),
        }[mistake]
        for _ in range(self.random.choice((1, 2)) if mistake.startswith("FLUSH") else 1):
            self._send(part, line, wait_s=3)
        self.counts[mistake] += 1
        return json.loads(self._send(0, "COMITY.DESTRUCTIVE")[0])[-1]["number"], parts

    def _undo(self, mistake, mishap):
        self._write(self.random.choice(PARTS), 3)
        before = self._read()
        event, parts = self._make_mistake(mistake)
        for part in self.random.sample(PARTS, self.random.randrange(5)):
            self._write(part, 3)
            if self.random.random() < 0.4 and self._has_keyspace("k"):
                self._create_index(part)
        options = ["--before", event]
        if self.random.random() < 0.3:
            parts = [self.random.choice(parts)]
            options += select(*parts)

        def is_in_scope(item):
            is_indexed = item in before and item.kind in ("hash", INDEX)
            return item.part in parts and (is_indexed or mistake != "FT.DROPINDEX")

        requests = self._refused("nothing was changed: pass --yes", *options)
        self._meet_an_obstacle(mistake, parts, options := [*options, "--yes"])
        attempt = partial(self._attempt, options, is_in_scope, before)
        for each in mishap, self.random.choice(MISHAPS):
            if (each, mistake) != ("swap", "SWAPDB"):  # That would be the undo itself.
                attempt(each, self.random.choice(parts), self.random.randint(requests // 2, 3 * requests))
        attempt()

    def _meet_an_obstacle(self, mistake, parts, options):
        obstacles = [partial(self._refused, "there was no database", *options, "--database", 9)]

        def between(change, reason, change_back):
            self._send(0, change)
            self._refused(reason, *options)
            self._send(0, change_back)

        if mistake != "SWAPDB" and {1, 2}.intersection(parts):
            obstacles.append(partial(between, "SWAPDB 1 2", "has been swapped", "SWAPDB 1 2"))
        if "k" in parts and self._has_keyspace("k"):
            limit = "CONFIG SET k:maxmemory"
            obstacles.append(partial(between, f"{limit} 1", "pass --partial", f"{limit} 50000000"))
        self.random.choice(obstacles[-2:])()

    # -- beside the live data, and as a new cluster

    def _copy(self, at, saved, mishap):
        source, copy = self.random.choice(((0, 3), (1, 3), (2, "copy"), ("k", "copy")))
        flag, taken = ("--as", "k") if prefix_of(copy) else ("--as-database", 3)
        options = "--at", at, *(select(source) if source else ("--keyspace", "default")), flag
        kinds = TYPES if prefix_of(copy) else [*TYPES, INDEX]
        wanted = only(saved, lambda item: item.part == source and item.kind in kinds)
        expected = {item._replace(part=copy): value for item, value in wanted.items()}
        self._send(3, "SET string-0 mine")
        self._refused("choose another", *options, taken)
        attempt = partial(self._attempt, [*options, copy], lambda item: item.part == copy, expected)
        self._remove_copies()
        requests = attempt()
        self._remove_copies()
        attempt(mishap, copy, requests - self.random.randrange(12))
        self._remove_copies()

    def _remove_copies(self):
        self._send(3, "FLUSHDB")
        if self._has_keyspace("copy"):
            time.sleep(1)
            self._send(0, "KEYSPACE DROP copy DELETE")
            self.cluster.wait_until("the copy is gone", lambda: not self._has_keyspace("copy"))

    def _lose_the_cluster(self, at, saved):
        time.sleep(2)
        latest, cluster = self._read(), self.cluster
        cluster.network.each_second = list
        cluster.close()
        if self.seed % 2:
            node, other = self.random.sample(list(HOSTS), 2)
            data, expected = cluster.directory(node), latest
            with patch("socket.create_connection", side_effect=ConnectionRefusedError):
                recover = partial(comity, "recover", "--data", data)
                refusal = recover("--data", cluster.directory(other), "--yes").stderr
                assert "are a quorum" in refusal, refusal
                assert "nothing was done" in recover().stderr
                done = recover("--yes")
        else:
            node, data, expected = 1, self.home / "new/node-1", saved
            assert "already contains" in comity("restore", self.target, "--data", self.home).stderr
            done = comity("restore", self.target, "--at", at, "--data", data.parent)
        assert not done.returncode, done.stderr
        NodeProcess(cluster.network, ServerConfig(node=node, data=str(data), reserve_bytes=0))
        time.sleep(2)
        require("the new cluster has the data", self._read(), expected)
