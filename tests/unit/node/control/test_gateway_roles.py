"""The cluster records its gateways, and readmits only them on an empty disk."""

from itertools import permutations

import pytest
from msgspec.structs import replace
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster

from comity.formats.versions import SUPPORTED
from comity.keyspaces import gateways
from comity.node.assemble import DriverHooks
from comity.node.control.migration.coordinator import CLEANUP_GRACE_NS
from comity.replica import AddMember, Done, Member, PromoteMember, RemoveMember
from comity.simulator.previous_release import PREVIOUS_FORMATS
from comity.store.engines.memory import MemoryEngine

pytestmark = pytest.mark.slow

GATEWAY = 4
MEMBER = Member(GATEWAY, "host4:1")


class Site(Cluster):
    """Voters and a joining node, with handshakes. A rejected connection carries no frames."""

    def __init__(self, voters=3, **options):
        self.disks, self.token, self.has_flag, self.restarts = 0, "", True, []
        super().__init__(voters, **options)
        self.pass_time()
        self.members += (MEMBER,)
        self.admin = Client(self, self.elect())

    @property
    def leader(self):
        return next(host for host in self.hosts.values() if host.default.is_leader)

    def configured(self, config):
        if config.node != GATEWAY:
            return replace(config, members=self.members[: self.count], directory=f"disk {config.node}")
        own = {"directory": f"new disk {self.disks}", "invitation": self.token, "gateway": self.has_flag}
        return replace(config, joining=True, **own)

    def hooks(self, node):
        return DriverHooks(restart=lambda: self.restarts.append(node))

    def start(self, node):
        self.cut |= {pair for peer in self.hosts for pair in permutations((node, peer))}
        super().start(node)

    def restart(self, node):
        self.kill(node)
        self.start(node)

    def pass_time(self, milliseconds=1000):
        for _ in range(milliseconds // 100):
            for source, target in sorted(self.cut.intersection(permutations(self.hosts, 2))):
                host, config = self.hosts[source], self.hosts[source].config
                hello = (source, "", host.incarnation, config.directory, config.formats, config.invitation)
                if reason := self.hosts[target].peers.on_handshake(*hello, self.progress(source, target)):
                    host.peers.on_handshake_rejected(target, reason)
                else:
                    self.cut.discard((source, target))
                self.turn(source)
                self.turn(target)
            self.run(100)
            while self.restarts:
                self.restart(self.restarts.pop())

    def progress(self, source, target):
        return self.hosts[source].peers.progress_for(target)

    def change(self, operation, **options):
        outcomes = []
        self.leader.administer("default", operation, outcomes.append, **options)
        self.turn(self.leader.context.node)
        self.pass_time(300)
        (outcome,) = outcomes
        return "" if isinstance(outcome, Done) else outcome.detail

    def start_empty(self):
        """Start the joining node on a new disk, and return its health."""
        if GATEWAY in self.hosts:
            self.kill(GATEWAY)
        self.disks += 1
        self.segments[GATEWAY], self.engines[GATEWAY] = {}, MemoryEngine()
        self.start(GATEWAY)
        self.pass_time(3000)
        return self.hosts[GATEWAY].health()[1]

    def join(self):
        assert not self.change(AddMember(MEMBER))
        assert self.start_empty() == "ready"
        return self

    def gateways(self):
        return self.leader.status()["gateways"]

    def upgrade(self):
        self.formats = SUPPORTED
        for node in list(self.hosts):
            self.restart(node)
        self.pass_time(3000)
        self.admin = Client(self, self.elect())
        assert self.admin("COMITY.FINALIZE") == SUPPORTED.newest
        self.pass_time()

    def migrate(self, change):
        assert self.admin(f"KEYSPACE {change}") == OK
        self.wait_while(lambda: self.leader.metadata_group.catalogue.migrations)

    def isolate(self):
        assert self.admin("KEYSPACE ISOLATE") == OK
        self.wait_while(lambda: self.leader.status()["gateways_hold_data"])

    def wait_while(self, condition):
        deadline_ns = self.now_ns + 20 * 10**9
        while condition():
            assert self.now_ns < deadline_ns
            self.run(10)

    def watch_gateway(self):
        """Return a buffer that collects all that is sent to the joining node."""
        received = bytearray()
        self.turned = lambda _, turn: received.extend(
            b"".join(body for peer, frame in turn.frames if peer == GATEWAY for *_, body in frame)
        )
        return received


def test_gateway_writes_once_in_each_life():
    site = Site().join()
    for life in (1, 2):
        assert Client(site, GATEWAY)("INCR lives") == life
        assert site.start_empty() == "ready"
    assert Client(site, GATEWAY)("INCR lives") == 3


def test_gateway_is_not_ready_before_its_role_is_committed():
    site, states = Site(), set()

    def note(node, _):
        if node == GATEWAY:
            metadata = site.hosts[node].metadata_group
            states.add((metadata.ready, node in metadata.gateways))

    site.turned = note
    site.join()
    assert {has_role for is_ready, has_role in states if is_ready} == {True}


def test_addition_records_the_role_and_only_a_successful_promotion_ends_it():
    site = Site()
    assert not site.change(AddMember(MEMBER), as_gateway=True)
    assert site.change(PromoteMember(GATEWAY)) == "still catching up: 4"
    assert site.gateways() == [GATEWAY]
    assert site.start_empty() == "ready"
    assert not site.change(PromoteMember(GATEWAY))
    assert site.gateways() == []
    assert "comity rebuild" in site.start_empty()


@pytest.mark.parametrize("has_voted", [False, True])
def test_flag_does_not_readmit_an_unrecorded_learner_or_a_former_voter(has_voted):
    site = Site()
    site.has_flag = False
    site.join().has_flag = True
    if has_voted:
        for operation in (PromoteMember(GATEWAY), RemoveMember(GATEWAY), AddMember(MEMBER)):
            assert not site.change(operation, as_gateway=True)
        site.restart(GATEWAY)
        site.pass_time(2000)
        assert site.hosts[GATEWAY].health()[0]
    assert "comity rebuild" in site.start_empty()
    assert site.gateways() == []


@pytest.mark.slow
def test_gateway_on_an_old_copy_of_its_directory_is_readmitted():
    site = Site().join()
    copy = {name: bytearray(data) for name, data in site.segments[GATEWAY].items()}
    engine = site.engines[GATEWAY].crashed()
    for count in range(1, 6):
        assert Client(site, GATEWAY)("INCR n") == count
        site.pass_time(100)
    site.kill(GATEWAY)
    site.segments[GATEWAY], site.engines[GATEWAY] = copy, engine
    site.start(GATEWAY)
    site.pass_time(4000)
    assert site.hosts[GATEWAY].peers.is_readmitted
    assert Client(site, GATEWAY)("INCR n") == 6


def test_second_process_does_not_replace_a_running_gateway():
    site = Site(1).join()
    assert "no other process" in site.leader.peers.on_handshake(GATEWAY, "", 1, "twin", SUPPORTED)
    site.turn(1)
    site.pass_time()
    assert Client(site, GATEWAY)("INCR n") == 1


def test_finalize_waits_for_a_gateway_of_the_previous_release():
    site = Site(1, formats=PREVIOUS_FORMATS).join()
    site.formats = SUPPORTED
    site.kill(GATEWAY)
    site.restart(1)
    site.pass_time()
    assert "`comity member remove 4`" in Client(site)("COMITY.FINALIZE")
    site.start(GATEWAY)
    site.pass_time(2000)
    assert Client(site)("COMITY.FINALIZE") == SUPPORTED.newest


def test_cluster_with_users_needs_a_new_token_for_each_disk():
    site = Site(1).join()
    assert site.admin("ACL SETUSER worker on nopass") == OK
    for _ in range(2):
        assert "needs a new join token" in site.start_empty()
        token = site.admin("COMITY.TOKEN INVITE 4", 10_000).decode()
        assert "join token" in site.start_empty()
        site.token = token
        assert site.start_empty() == "ready"


@pytest.mark.parametrize("is_isolated", [False, True])
def test_values_reach_a_new_gateway_only_without_isolation(is_isolated):
    site = Site()
    assert site.admin("CONFIG SET comity-changes yes") == OK
    assert site.admin("SET before secret-1") == OK
    for key in ("jobs", "garbage"):
        assert site.admin(f"RPUSH {key} {'secret-1 ' * 2000}") == 2000
    pop = "CLIENT ONCE worker 1 LPOP jobs"
    transaction = ("MULTI", "LPOP jobs", "CLIENT ONCE other 1 EXEC")
    assert site.admin.pipeline("DEL garbage", pop, *transaction)[-1] == [b"secret-1"]
    if is_isolated:
        assert "comity-changes no" in site.admin("KEYSPACE ISOLATE")
        assert site.admin("CONFIG SET comity-changes no") == OK
        assert Client(site, 2).pipeline("KEYSPACE ISOLATE", "KEYSPACE ISOLATE") == [OK, OK]
        site.isolate()
    received = site.watch_gateway()
    site.join()
    assert site.admin("SET after secret-2") == OK
    assert site.start_empty() == "ready"
    for value in (b"secret-1", b"secret-2"):
        assert (value in received) != is_isolated
    assert Client(site, GATEWAY)("MGET before after") == [b"secret-1", b"secret-2"]
    retried = Client(site, GATEWAY).pipeline(*transaction, pop, "LLEN jobs")
    assert retried[2:] == [[b"secret-1"], b"secret-1", 1998]


@pytest.mark.parametrize(
    "steps",
    [
        "ALTER default SHARDS 2, upgrade, isolate, CREATE k",
        "CREATE k REPLICATION paxos, isolate",
        "ALTER default SHARDS 2, CREATE k REPLICATION paxos, isolate",
        "isolate, CREATE k SHARDS 2, ALTER k REPLICATION paxos",
    ],
)
def test_no_stored_reply_reaches_a_new_gateway_and_no_retry_runs_again(steps):
    site = Site(formats=PREVIOUS_FORMATS if "upgrade" in steps else SUPPORTED)
    requests = ["CLIENT ONCE worker 1 GETSET k:a new"]
    for client, keys in (("other", "bc"), ("shared~comity-txn", "de")):
        requests += ["MULTI", *(f"GETSET k:{key} new" for key in keys), f"CLIENT ONCE {client} 1 EXEC"]
    site.admin.pipeline(*(f"SET k:{key} secret" for key in "abcde"))
    assert site.admin.pipeline(*requests)[::4] == [b"secret", [b"secret"] * 2, [b"secret"] * 2]
    site.admin.pipeline(*(f"SET k:{key} last" for key in "abcde"))
    for step in steps.split(", "):
        if step == "upgrade":
            site.upgrade()
        elif step == "isolate":
            site.isolate()
        else:
            site.migrate(step)
    received = site.watch_gateway()
    site.join()
    site.migrate("ALTER k REPLICATION raft")
    assert b"secret" not in received
    for reply in site.admin.pipeline(*requests)[::4]:
        assert ("INDETERMINATE" if "paxos" in steps else "secret") in str(reply)
    assert site.admin("MGET k:a k:b k:c k:d k:e") == [b"last"] * 5


def test_migration_after_the_isolation_sends_no_reply_to_a_running_gateway():
    site = Site().join()
    site.isolate()
    received = site.watch_gateway()
    assert site.admin.pipeline("SET a secret", "CLIENT ONCE worker 1 GETDEL a") == [OK, b"secret"]
    site.migrate("CREATE k REPLICATION paxos")
    assert b"worker" in received
    assert b"secret" not in received


def test_isolation_is_refused_while_a_feed_keeps_events_from_before_a_resharding():
    site = Site(1)
    assert site.admin.pipeline("CONFIG SET comity-changes yes", "SET key secret") == [OK, OK]
    site.migrate("ALTER default SHARDS 2")
    assert "comity-changes no" in site.admin("KEYSPACE ISOLATE")
    assert site.admin("CONFIG SET comity-changes no") == OK
    site.isolate()
    assert site.admin.pipeline("CONFIG SET comity-changes yes", "KEYSPACE ISOLATE") == [OK, OK]
    received = site.watch_gateway()
    site.join()
    assert b"secret" not in received


@pytest.mark.parametrize("event", ["nothing", "failover", "restart"])
def test_new_gateway_gets_none_of_the_entries_that_servers_keep_for_an_absent_voter(event):
    site = Site(3)
    leader = site.leader.context.node
    site.kill(absent := leader % 3 + 1)
    assert site.admin.pipeline("SET key secret", "DEL key") == [OK, 1]
    site.isolate()
    if event == "failover":
        site.start(absent)
        site.pass_time()
        site.kill(leader)
    elif event == "restart":
        for node in list(site.hosts):
            site.restart(node)
    site.pass_time(3000)
    received = site.watch_gateway()
    site.join()
    assert any(b"secret" in each for each in site.segments[site.leader.context.node].values())
    assert b"secret" not in received


def test_wiped_gateway_that_voted_before_format_14_never_returns_to_that_time(monkeypatch):
    monkeypatch.setattr(gateways, "may_get_role", lambda *_: False)  # Format 13 records no roles.
    monkeypatch.setattr(gateways, "without_role", lambda catalogue, nodes: catalogue)
    site = Site(formats=PREVIOUS_FORMATS).join()
    for operation in (PromoteMember(GATEWAY), RemoveMember(GATEWAY), AddMember(MEMBER)):
        assert site.admin.pipeline("SET key old-entry", "DEL key") == [OK, 1]
        assert not site.change(operation)
    assert site.gateways() == []
    monkeypatch.undo()
    site.upgrade()
    assert site.gateways() == [GATEWAY]
    site.kill(outdated := site.leader.context.node % 3 + 1)
    received = site.watch_gateway()
    assert site.start_empty() == "ready"
    assert b"old-entry" not in received
    site.start(outdated)
    gateway = site.hosts[GATEWAY]
    assert site.hosts[outdated].peers.directories.rejection(
        GATEWAY, gateway.incarnation, gateway.config.directory
    )


def test_flush_that_is_retried_after_the_isolation_runs_once():
    site, flush = Site(1), "CLIENT ONCE worker 1 FLUSHALL"
    assert site.admin.pipeline(flush, "SET key 1", "KEYSPACE ISOLATE") == [OK] * 3
    site.pass_time(3000)
    assert not site.leader.status()["gateways_hold_data"]
    assert site.admin.pipeline(flush, "GET key") == [OK, b"1"]


def test_stopped_gateway_does_not_hold_up_the_isolation():
    site = Site().join()
    site.kill(GATEWAY)
    assert site.admin.pipeline("SET key 1", "KEYSPACE ISOLATE") == [OK, OK]
    site.pass_time(CLEANUP_GRACE_NS // 10**6 + 2000)
    assert not site.leader.status()["gateways_hold_data"]
    site.start(GATEWAY)
    site.pass_time(2000)
    assert Client(site, GATEWAY)("INCR key") == 2


def test_isolated_database_gets_a_replica_on_a_new_voter_and_can_be_resharded():
    site = Site(2).join()
    assert Client(site, GATEWAY).pipeline("SET key 1", "KEYSPACE ISOLATE") == [OK, OK]
    site.pass_time(2000)
    assert not site.change(PromoteMember(GATEWAY))
    site.pass_time(3000)
    (group,) = site.leader.metadata_group.catalogue.groups_of("default")
    assert sorted(group.view.nodes) == [1, 2, GATEWAY]
    for change in ("KEYSPACE CREATE named", "KEYSPACE ALTER default SHARDS 2"):
        assert site.admin(change) == OK
        site.pass_time(2000)
    assert len(site.leader.metadata_group.catalogue.groups_of("default")) == 2
    assert site.admin("GET key") == b"1"
