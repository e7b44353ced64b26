"""A standby is as complete and as well protected as its primary, and a promotion leaves no second writer."""

import json
import time
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace

import pytest
import redis
from tests.support.backup_setup import start_backup
from tests.support.cli_output import run_in_process
from tests.support.memory_client import OK, Client, started

from comity.backup.archive import Archive
from comity.node.status.survey import Report
from comity.node.status.verdict import judge
from comity.ops.follow import comity_block, follower, forced_promotion, standby
from comity.ops.follow.between_clusters import Consent, StandbyDuties
from comity.ops.follow.requests import Ending
from comity.ops.follow.segments.from_target import TargetOrigin
from comity.ops.follow.segments.source import Primary, SegmentSource
from comity.ops.follow.source import WritesNotBlockedError
from comity.ops.node_status import NodeStatus
from comity.ops.transfer import destination, shortfalls
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.shortfalls import ShortfallError
from comity.ops.transfer.target import Target

pytestmark = pytest.mark.slow
SIBLINGS = "KEYSPACE CREATE k REPLICATION quorum OPTION conflicts siblings"
CAUSES = {
    "--drop-siblings": SIBLINGS,
    "--skip-external": "KEYSPACE CREATE far REPLICATION engine URL simulated://engine",
    "--without-passwords": "ACL SETUSER default resetpass >secret",
    "--unencrypted": "PING",
}


class Sites:
    """A primary with a backup, a second cluster, and followers that the test moves by hand."""

    def __init__(self, clusters, stack, scratch):
        self.backup, clusters[1] = start_backup(), started(1)
        self.primary, self.standby = Client(self.backup.cluster), Client(clusters[1], clusters[1].elect())
        self.stack, self.scratch, self.is_reachable, self.is_backed_up = stack, scratch, True, True
        self.primary("SET key 1")
        self.backup.moment()  # Its connections outlast a later password.

    def change(self, command):
        assert command == "PING" or self.primary(command, within_ms=30_000) == OK
        self.backup.cluster.run(500)

    def block(self, *, needs_backup=False):
        def call(*words):
            reply = self.primary(words, within_ms=30_000)
            return redis.ResponseError(reply) if isinstance(reply, str) else reply

        if needs_backup and not self.is_backed_up:
            raise WritesNotBlockedError("the primary needs a running backup")
        comity_block.block(call)

    def follow(self, accepted=(), known=None, if_encrypted=dict, name="primary"):
        def by_hand(receive, _inbox):
            self.receive = receive
            return SimpleNamespace(stop=lambda *_: None, wake=lambda: None)

        origin = TargetOrigin(Archive(self.backup.shelf), self.backup.wall_ms)
        primary = Primary(lambda: self.is_reachable, self.block)
        source = SegmentSource(origin, partial(self.block, needs_backup=True), self.scratch, by_hand, primary)
        self.target = Target({"host": "host", "port": 1}, waiting=lambda _: self.standby.cluster.run(100))
        for each in (source, self.target):
            self.stack.enter_context(closing(each))
        duties = StandbyDuties(
            source, self.target, print, name, False, Consent(accepted, known or {}, if_encrypted)
        )
        self.follower, advance = follower.Follower(source, self.target, duties=duties), source.advance

        def deliver(_wait_s):
            if self.is_backed_up:
                self.backup.cluster.run(200)
                self.backup.moment()
                self.receive()
            return advance(0)

        source.advance = deliver
        self.follower.turn(0)

    def promote(self, objection=str, **request):
        ending = Ending(is_promotion=True, **request)
        while not (ending.error or self.follower._finish(ending, objection)):
            pass
        return ending

    def shortfalls(self):
        self.standby.cluster.run(300)
        status = json.loads(self.standby("COMITY.STATUS"))
        verdict = judge([Report(1, status)])
        found = [each.text for each in verdict.problems if each.name == "standby-shortfall"]
        assert not found or verdict.state == "degraded"
        return found

    def writers(self):
        return [each("SET lock mine NX") == OK for each in (self.primary, self.standby)]


@pytest.fixture
def sites(clusters, tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Sites(clusters, stack, tmp_path)
        monkeypatch.setattr(follower, "now_ms", made.backup.wall_ms)
        monkeypatch.setattr(standby, "RETRY_S", 0)
        yield made


def known_for(option):
    return {option: "node 1 is not encrypted"} if option == "--unencrypted" else {}


@pytest.mark.parametrize("option", CAUSES)
def test_new_standby_with_a_shortfall_is_refused_and_changes_nothing(sites, option):
    sites.change(CAUSES[option])
    with pytest.raises(ShortfallError, match=option):
        sites.follow(CAUSES.keys() - {option}, known_for(option))
    assert (sites.standby("DBSIZE"), len(sites.standby("KEYSPACE LIST"))) == (0, 1)
    assert sites.standby("SET own 1") == OK
    sites.follow([option], known_for(option))
    assert (sites.standby("GET key"), sites.shortfalls()) == (b"1", [])
    sites.promote()
    assert sites.target.report.is_complete


@pytest.mark.parametrize("option", CAUSES)
def test_established_standby_goes_on_and_is_degraded_until_its_operator_has_chosen(sites, option):
    sites.follow()
    sites.change(CAUSES[option])
    sites.change("SET key 2")
    sites.follow((), known_for(option))
    (text,) = sites.shortfalls()
    assert (option in text, sites.standby("GET key")) == (True, b"2")
    sites.follow([option], known_for(option))
    assert sites.shortfalls() == []


def test_clear_backup_of_an_encrypted_cluster_needs_an_encrypted_standby(sites):
    packer = sites.backup.taker.packer
    packer.coverage = packer.coverage._replace(is_encrypted=True)
    with pytest.raises(ShortfallError, match="--unencrypted"):
        sites.follow(if_encrypted=partial(known_for, "--unencrypted"))


@pytest.mark.parametrize("encrypted", [(True, True), (True, False), (False, False)])
def test_every_member_of_the_destination_must_encrypt(monkeypatch, encrypted):
    members = [NodeStatus(node, "", {"encrypted": each}) for node, each in enumerate(encrypted, 1)]
    monkeypatch.setattr(shortfalls, "query_members", lambda _: members)
    assert bool(shortfalls.of_encryption(True, "")) != all(encrypted)


def test_refusal_leaves_an_earlier_write_block_in_place(sites):
    assert sites.standby("COMITY.WRITES BLOCK primary") == OK
    with pytest.raises(ShortfallError):
        sites.follow((), known_for("--unencrypted"))
    assert sites.standby("SET own 1").startswith("READONLY")


def test_siblings_that_appear_later_keep_a_standby_from_being_promoted(sites):
    sites.follow()
    sites.change(SIBLINGS)
    sites.primary("GET k:a")
    sites.backup.do("SET", "k:a", 1)
    sites.change("SET k:a 2")
    sites.follower.turn(0)
    ending = sites.promote(lambda: str([*sites.target.report.rejections()] or ""))
    assert "--drop-siblings" in ending.error
    assert sites.writers() == [True, False]


def test_promotion_blocks_a_reachable_primary_and_has_its_last_write(sites):
    sites.follow()
    sites.change("SET key 2")
    assert sites.promote().is_blocked
    assert (sites.standby("GET key"), sites.writers()) == (b"2", [False, True])


@pytest.mark.parametrize("trouble", ["backup stopped", "node down", "cut off", "slow drain"])
def test_promotion_beside_a_running_primary_that_cannot_be_drained_needs_consent(sites, monkeypatch, trouble):
    sites.follow()
    sites.is_backed_up, sites.is_reachable = trouble != "backup stopped", trouble != "cut off"
    if trouble == "node down":
        sites.backup.cluster.kill(3)
        sites.backup.cluster.run(5000)
    monkeypatch.setattr(follower, "PROMOTION_DRAIN_S", 0)
    assert "--allow-loss" in sites.promote().error
    assert sites.writers() == [trouble != "slow drain", False]
    ending = sites.promote(is_forced=True)
    assert (ending.error, ending.is_blocked) == ("", trouble in ("backup stopped", "slow drain"))
    assert sites.standby("SET own 1") == OK


def test_promotion_drops_the_writes_of_partial_points_only_with_consent(sites, monkeypatch):
    sites.change("KEYSPACE CREATE cache REPLICAS 1 NODES 3")
    sites.backup.cluster.run(2000)
    sites.follow()
    sites.is_backed_up = sites.is_reachable = False
    sites.backup.unreached = {3}
    sites.change("SET later 1")
    for _ in range(40):
        sites.backup.once()
    monkeypatch.setattr(follower, "SIGN_OF_LIFE_S", 0)
    error = sites.promote().error
    assert "--partial\nTo lose them, run\n  comity promote --allow-loss" in error
    assert sites.standby("SET own 1") != OK
    assert (sites.promote(is_forced=True).error, sites.standby("SET own 1")) == ("", OK)


def test_promotion_needs_no_consent_if_the_primary_is_lost(sites, monkeypatch):
    sites.follow()
    sites.is_backed_up = sites.is_reachable = False
    monkeypatch.setattr(follower, "SIGN_OF_LIFE_S", 0)
    ending = sites.promote()
    assert (ending.error, ending.is_blocked, sites.standby("SET own 1")) == ("", False, OK)


@pytest.mark.parametrize("alive", ["primary", "follower", "neither"])
def test_forced_promotion_needs_consent_unless_primary_and_follower_are_lost(
    sites, clusters, monkeypatch, alive
):
    monkeypatch.setattr(standby, "REPORT_INTERVAL_S", 0)
    sites.follow(name="redis://ann:***@host:2")
    if alive == "primary":
        clusters[2] = sites.backup.cluster
    sites.follower.turn(0)
    monkeypatch.setattr(forced_promotion, "now_ms", sites.backup.wall_ms)

    def sleep(_seconds):
        if alive == "follower":
            sites.follower.turn(0)
        sites.standby.cluster.run(100)

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr(destination, "open_target", lambda _: Target({"host": "host", "port": 1}))
    done = run_in_process("promote", "--force")
    if alive != "neither":
        assert (done.returncode, "--allow-loss" in done.stderr) == (1, True)
        assert sites.standby("SET own 1").startswith("READONLY")
        done = run_in_process("promote", "--force", "--allow-loss")
    assert (done.returncode, sites.standby("SET own 1")) == (0, OK)


def test_destination_that_drops_a_connection_is_not_taken_to_need_a_login(clusters):
    clusters[1] = started(1)
    with closing(SourceServers({"host": "host", "port": 1})) as servers:
        servers.discover()
        assert not shortfalls.requires_login(servers)
        del clusters[1]
        with pytest.raises(redis.ConnectionError):
            shortfalls.requires_login(servers)


@pytest.mark.parametrize(("match", "is_refused"), [(b"*", True), (b"k:*", True), (b"other:*", False)])
def test_single_import_notices_siblings_only_in_the_keyspaces_that_it_selects(clusters, match, is_refused):
    clusters[1] = started(1)
    assert Client(clusters[1])(SIBLINGS) == OK
    options = {"host": "host", "port": 1}
    with closing(SourceServers(options)) as servers, closing(Target(options, match=match)) as target:
        servers.discover()
        found = shortfalls.describe(shortfalls.of_running_source(servers, target, ""), ())
    assert ("--drop-siblings" in found, bool(found)) == (is_refused, is_refused)
