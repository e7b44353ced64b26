"""Wherever a follower is cut off, each key has a whole value, or a forced promotion fails and names it."""

import json
from contextlib import closing, suppress
from itertools import count
from unittest.mock import Mock

import pytest
import redis
from tests.support.cli_output import run_in_process
from tests.support.local_source import LocalSource
from tests.support.memory_client import OK, Client, started
from tests.support.memory_connections import MemoryConnections

from comity.cli.partial_import import noting_partial_import
from comity.ops.follow import sender
from comity.ops.follow.between_clusters import Consent, StandbyDuties
from comity.ops.follow.follower import Follower
from comity.ops.follow.source import Changes
from comity.ops.transfer import destination, target, target_links

pytestmark = pytest.mark.slow
OLD = {b"%0100d" % number for number in range(600)}
LATER_MS = 1 << 42


class KilledError(Exception):
    pass


class Site:
    """A standby whose follower dies after sending `commands_left` more commands."""

    def __init__(self, monkeypatch, source, setup):
        MemoryConnections(cluster := started(1), monkeypatch)
        self.client, self.source, self.commands_left = Client(cluster), source, None
        assert {self.client(each) for each in setup.split(";")} == {OK}
        send = target_links.BulkConnection.send

        def send_some(connection, commands):
            if (left := self.commands_left) is None or left >= len(commands):
                self.commands_left = left and left - len(commands)
                return send(connection, commands)
            if left:
                send(connection, commands[:left])
                connection.receive(left)
            raise KilledError

        monkeypatch.setattr(target_links.BulkConnection, "send", send_some)
        monkeypatch.setattr(destination, "open_target", lambda _: self.connect())
        monkeypatch.setattr(sender, "SMALL_VALUE_BYTES", 1000)
        monkeypatch.setattr(target, "MAX_RESTORE_BYTES", 1000)

    def connect(self, **options):
        return target.Target({"host": "host", "port": 1}, **options)

    def follow(self, opened):
        duties = StandbyDuties(
            Mock(catalogue=lambda: None, warning="", external_keyspaces=tuple),
            opened,
            print,
            "east",
            True,
            Consent(),
        )
        self.client("COMITY.WRITES BLOCK")
        assert self.client(("COMITY.WRITES", "CLAIM", duties._standby.handshake[2], "east")) == OK
        self.source.changes = Changes(everything=True)
        return Follower(self.source, opened, duties=duties)

    def interrupt(self, change, commands):
        """Copy the old value and begin to copy its change. Return whether that was cut off."""
        self.source.write("DEL", "k:s")
        self.old = {b"old"} if change is replace else OLD  # Only a large value is edited.
        self.source.write("SADD", "k:s", *self.old)
        self.source.write("PEXPIREAT", "k:s", LATER_MS)
        with closing(self.connect(waiting=lambda _: None)) as opened:
            (follower := self.follow(opened)).turn(0)
            self.new = change(self.source, opened)
            self.commands_left, is_cut = commands, True
            with suppress(KilledError):
                follower.turn(0)
                is_cut = False
        self.commands_left = None
        return is_cut

    def promote(self):
        """Return the exit code."""
        done = run_in_process("promote", "--force", "--allow-loss", "--json")
        if done.returncode:
            fields = json.loads(done.stdout)
            named = fields["incomplete_keys"] + fields["rejected"]
            assert {(each["database"], each["key"]) for each in named} == {(0, "k:s")}
            assert "k:s" in done.stderr
        assert self.client("SET open 1") == self.client("COMITY.WRITES BLOCK") == OK
        return done.returncode

    @property
    def value(self):
        return set(self.client("SMEMBERS k:s"))


@pytest.fixture
def source(tmp_path):
    with closing(LocalSource(tmp_path / "copy")) as opened:
        yield opened


def edit(source, _target):
    source.write("SREM", "k:s", min(OLD))
    source.write("SADD", "k:s", "new")
    return OLD - {min(OLD)} | {b"new"}


def replace(source, _target):
    source.write("DEL", "k:s")
    source.write("SADD", "k:s", *(new := {b"%0100d" % -number for number in range(20)}))
    return new


def edit_after_expiry(source, opened):
    opened.call(0, b"DEL", b"k:s")
    source.write("PERSIST", "k:s")
    return edit(source, opened)


def edit_after_rejection(source, opened):
    opened.reject(0, b"k:s", "too large")
    return edit(source, opened)


@pytest.mark.parametrize(
    ("setup", "change", "codes"),
    [
        ("KEYSPACE CREATE k SHARDS 2", edit, {0}),
        ("KEYSPACE CREATE k REPLICATION paxos", edit, {0}),
        ("KEYSPACE CREATE k REPLICATION paxos", replace, {0}),
        ("KEYSPACE CREATE k REPLICATION engine URL simulated://engine", replace, {0}),
        ("KEYSPACE CREATE k REPLICATION gossip", edit, {0, 1}),
        ("KEYSPACE CREATE k REPLICATION gossip", replace, {0, 1}),
        ("SWAPDB 0 1; ACL SETUSER default -multi", edit, {0, 1}),
        ("ACL SETUSER default -rename", replace, {0, 1}),
    ],
)
def test_forced_promotion_succeeds_only_with_whole_values(monkeypatch, source, setup, change, codes):
    site, seen = Site(monkeypatch, source, setup), set()
    for commands in count():
        is_cut = site.interrupt(change, commands)
        seen.add(code := site.promote())
        assert code or site.value in (site.old, site.new), commands
        if not is_cut:
            break
    assert (seen, code, site.value) == (codes, 0, site.new)


@pytest.mark.parametrize("change", [edit_after_expiry, edit_after_rejection])
def test_edit_of_a_missing_key_does_not_pass_for_its_value(monkeypatch, source, change):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k")
    assert site.interrupt(change, 10)
    assert site.promote() or site.value in (set(), site.new)


def test_partial_value_is_remembered_until_another_follower_has_caught_up(monkeypatch, source):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k REPLICATION gossip")
    next(each for each in range(20) if site.interrupt(replace, each) and not site.value)
    with closing(site.connect(waiting=lambda _: None)) as opened:
        site.follow(opened)
        opened.put_commands(0, b"k:other", 0, [(b"SADD", b"k:other", b"a")])
        opened.flush()
    assert site.promote() == 1
    with closing(site.connect(waiting=lambda _: None)) as opened:
        site.follow(opened).turn(0)
    assert (site.promote(), site.value) == (0, site.new)


def test_follower_that_cannot_list_a_key_does_not_write_it_in_parts(monkeypatch, source):
    setup = "KEYSPACE CREATE k REPLICATION gossip; ACL SETUSER default -set"
    site = Site(monkeypatch, source, setup)
    with pytest.raises(redis.ResponseError, match="unfinished values"):
        site.interrupt(replace, 0)
    assert not site.value


def test_refused_transaction_does_not_swallow_the_next_writes(monkeypatch, source):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k; KEYSPACE CREATE z REPLICATION gossip")

    def change(source, opened):
        site.client("ACL SETUSER default -client")
        source.write("SET", "z:next", "v", "PXAT", LATER_MS)
        return edit(source, opened)

    site.interrupt(change, None)
    assert (site.value, site.client("GET z:next")) == (site.new, b"v")


def test_interrupted_import_names_the_keys_that_it_was_writing(monkeypatch, source, capsys):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k")
    with closing(site.connect()) as opened, suppress(KilledError), noting_partial_import(opened):
        for key, site.commands_left in (b"finished", None), (b"begun", 1):
            opened.put_commands(0, key, 0, [(b"RPUSH", key, b"a")])
            opened.flush()
    text = capsys.readouterr().err
    assert ("begun" in text, "finished" in text) == (True, False)


def become_list(source, _target):
    source.write("DEL", "k:s")
    source.write("RPUSH", "k:s", "a")


def test_forced_promotion_names_a_rejected_key_until_it_has_arrived(monkeypatch, source):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k REPLICATION gossip")
    for commands in count():
        is_cut = site.interrupt(become_list, commands)
        assert (code := site.promote()) or site.value == site.old
        if not is_cut:
            break
    assert (code, site.value) == (1, set())
    site.interrupt(replace, None)
    assert site.promote() == 0


def test_standby_that_cannot_list_a_rejected_key_keeps_its_value(monkeypatch, source):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k REPLICATION gossip")

    def change(source, opened):
        assert site.client("ACL SETUSER default -set") == OK
        become_list(source, opened)

    site.interrupt(change, None)
    assert site.value == site.old


def test_list_of_rejections_is_bounded(monkeypatch, source):
    site = Site(monkeypatch, source, "KEYSPACE CREATE k REPLICATION gossip")
    for number in range(110):
        source.write("RPUSH", f"k:{number}", "a")
    site.interrupt(replace, None)
    done = run_in_process("promote", "--force", "--allow-loss")
    assert (done.returncode, done.stderr.count("rejected: ")) == (1, 100)
    assert "possibly more" in done.stderr
