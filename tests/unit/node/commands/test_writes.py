"""COMITY.WRITES: a write block, and a standby that accepts only its follower's writes."""

import json
import random

import pytest
from tests.conformance.deployment import GrowingCluster
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client, started
from tests.support.replies import parse_replies

from comity.backup.bootstrap import restored_catalogue
from comity.formats.versions import SUPPORTED
from comity.keyspaces import write_state
from comity.keyspaces.write_state import OPEN, state_of
from comity.node.auth.write_gate import BLOCKED, FENCED, STANDBY
from comity.node.groups.internal_requests import new_session
from comity.node.txn.commit.wait_queue import TxnWaitQueue
from comity.replica import AddMember, Member
from comity.simulator.previous_release import PREVIOUS_FORMATS
from comity.store.engines.memory import MemoryEngine

BLOCK, LIFT = "COMITY.WRITES BLOCK", "COMITY.WRITES LIFT"
LIBRARY = "#!lua name=l\nredis.register_function('f', function(k) return redis.call('incr', k[1]) end)"
WRITING_SCRIPT = "redis.pcall('set', KEYS[1], 'x'); return 1"
MODES = ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip")


def with_keyspaces(fast_path=True, **definitions):
    cluster = started(fast_path=fast_path)
    admin = Client(cluster, cluster.elect())
    for name, words in definitions.items():
        assert admin(f"KEYSPACE CREATE {name} {words}") == OK
    cluster.run(1000)
    return admin


def other_node(client):
    return client.node % 3 + 1


def status(client):
    return json.loads(client("COMITY.WRITES STATUS"))


@pytest.fixture(scope="module")
def blocked():
    """A client of each node of a blocked cluster, in which only one node stores the keyspace `far`."""
    admin = with_keyspaces(far="REPLICAS 1", **{mode: f"REPLICATION {mode}" for mode in MODES})
    clients = [Client(admin.cluster, node) for node in (1, 2, 3)]
    for key in ("k", "far:k", *(f"{mode}:k" for mode in MODES)):
        assert [each(f"SET {key} 1") for each in clients] == [OK] * 3
    assert admin(("FUNCTION", "LOAD", LIBRARY)) == b"l"
    admin.cluster.run(500)
    assert admin(BLOCK) == OK
    return clients


@pytest.mark.parametrize("mode", MODES)
def test_block_rejects_writes_and_allows_reads_in_every_mode(blocked, mode):
    get, write = f"GET {mode}:k", f"SET {mode}:k 2"
    for client in blocked:
        assert client(write) == BLOCKED
        assert client.pipeline(get, write, "GET k", write, get) == [b"1", BLOCKED, b"1", BLOCKED, b"1"]


@pytest.mark.parametrize(
    "command",
    [
        *("DEL k far:k", "MSET k 2 far:k 2", "EXPIRE k 1", "MOVE k 1", "BLPOP list 0", "FLUSHALL", "FLUSHDB"),
        *("SWAPDB 1 2", "FUNCTION FLUSH", "FUNCTION DELETE l", "KEYSPACE DROP far DELETE", "FCALL f 1 k"),
        *("CLIENT ONCE me 1 INCR k", "COMITY.AT linearizable INCR k", "FCALL f 1 far:k"),
        ("EVAL", WRITING_SCRIPT, 1, "k"),
        ("EVAL", WRITING_SCRIPT, 2, "k", "far:k"),
        ("EVAL", "return redis.call('flushall')", 0),
    ],
)
def test_block_rejects_every_kind_of_write(blocked, command):
    for client in blocked:
        assert client.pipeline(command, "MGET k far:k") == [BLOCKED, [b"1", b"1"]]


def test_block_allows_reading_scripts_transactions_and_administration(blocked):
    for client in blocked:
        assert client(("EVAL", "return redis.call('get', KEYS[1])", 1, "far:k")) == b"1"
        assert client.pipeline("MULTI", "TTL k", "GET far:k", "EXEC")[-1] == [-1, b"1"]
        assert client.pipeline("PUBLISH news x", f"CONFIG SET timeout {900 + client.node}") == [0, OK]
        assert client.pipeline("MULTI", ("EVAL", WRITING_SCRIPT, 1, "k"), "EXEC")[-1] == BLOCKED
        assert client.pipeline("MULTI", "INCR k", "EXEC")[1] == BLOCKED
        assert client.pipeline("GET k", "ACL LOG") == [b"1", []]


def test_block_ends_open_transactions_and_blocked_consumers_but_not_expiry():
    admin = with_keyspaces()
    queued, consumer, reader = (Client(admin.cluster, other_node(admin)) for _ in range(3))
    assert admin("SET brief x PX 500") == OK
    queued.pipeline("MULTI", "GET k", "SET k 1")
    consumer.send("BLPOP list 0")
    reader.send("XREAD BLOCK 0 STREAMS s $")
    admin.cluster.run(50)
    assert admin(BLOCK) == OK
    assert queued("EXEC") == f"EXECABORT Transaction discarded because of: {BLOCKED}"
    assert consumer.receive() == [BLOCKED]
    assert reader.receive(within_ms=1500) == []
    assert admin("DBSIZE") == 0
    assert admin(LIFT) == OK
    assert queued.pipeline("SET k 2", "XADD s 1-1 f v") == [OK, b"1-1"]
    assert len(reader.receive()) == 1
    assert not any(
        each.login.needs_acl_check for each in admin.cluster.hosts[queued.node].clients.connections.values()
    )


@pytest.mark.slow_after_first
@pytest.mark.parametrize("disconnects", [False, True])
@pytest.mark.parametrize("write", ["SET slow:k 1", "MSET k 1 slow:k 1", ("FCALL", "f", 1, "slow:k")])
def test_block_waits_for_a_write_in_flight(write, disconnects):
    admin = with_keyspaces(fast_path=False, slow="REPLICAS 3")  # Only a turn calls `apply`.
    cluster, writer = admin.cluster, Client(admin.cluster, other_node(admin))
    assert admin(("FUNCTION", "LOAD", LIBRARY)) == b"l"
    assert writer("FCALL f 1 slow:other") == 1
    groups = [host.router.tables[0].route_key(b"slow:k") for host in cluster.hosts.values()]
    for group in groups:
        group.apply = lambda *_: False
    writer.send(write)
    cluster.run(20)
    if disconnects:
        cluster.hosts[writer.node].client_input.on_disconnect(writer.connection)
    admin.send(BLOCK)
    assert admin.receive(within_ms=300) == []
    for group in groups:
        del group.apply
        group.context.dirty_groups[group.key] = None
    assert admin.receive() == [OK]
    assert not any(group.has_locks for group in groups)
    at_block = admin("GET slow:k")
    cluster.run(500)
    assert admin("GET slow:k") == at_block
    assert disconnects or at_block == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("is_prepared", [False, True])
def test_block_fails_while_a_node_that_is_cut_off_can_write(is_prepared):
    admin = with_keyspaces(g="REPLICATION gossip")
    cluster, lone = admin.cluster, Client(admin.cluster, other_node(admin))
    commands = cluster.hosts[admin.node].write_commands
    store = commands._store

    def cut_off_and_store(change, *callbacks):
        if change(write_state.OPEN).is_blocked == is_prepared:
            cluster.cut |= {pair for node in (1, 2, 3) for pair in ((node, lone.node), (lone.node, node))}
        store(change, *callbacks)

    commands._store = cut_off_and_store
    reply = admin(BLOCK, within_ms=20_000)
    assert reply.startswith("INDETERMINATE" if is_prepared else "ERR")
    assert f" node {lone.node}" in reply
    assert (admin("SET k 1"), lone("SET g:k 1")) == (BLOCKED if is_prepared else OK, OK)
    del commands._store
    cluster.cut.clear()
    cluster.run(1000)
    assert admin(BLOCK) == OK
    assert lone("SET g:k 2") == BLOCKED


def test_node_that_restarts_alone_is_still_blocked():
    admin = with_keyspaces()
    cluster = admin.cluster
    assert admin(BLOCK) == OK
    for node in (1, 2, 3):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
        assert Client(cluster, node)("SET k 1") == BLOCKED


@pytest.mark.parametrize("knows_format", [False, True])
def test_new_node_passes_on_no_write_before_it_has_learned_of_a_block(knows_format):
    admin = with_keyspaces()
    cluster, new = admin.cluster, other_node(admin)
    assert admin(BLOCK) == OK
    cluster.kill(new)
    cluster.segments[new], cluster.engines[new] = {}, MemoryEngine()
    cluster.cut |= {pair for node in (1, 2, 3) for pair in ((node, new), (new, node))}
    cluster.start(new)
    host, writer = cluster.hosts[new], Client(cluster, new)
    group = host.router.default
    group.apply = lambda *_: False
    cluster.cut.clear()
    if knows_format:
        host.context.format = cluster.formats.newest
    cluster.run(300)
    writer.send("SET k 1")
    cluster.run(100)
    assert admin("GET k") is None
    del group.apply
    group.context.dirty_groups[group.key] = None
    assert writer.receive(within_ms=300) == [BLOCKED]


def start_behind(cluster, node, last_index):
    """Start a node that applies the metadata group's log only up to an index. Return its replica."""
    cluster.cut = {pair for other in cluster.hosts for pair in ((other, node), (node, other))}
    cluster.start(node)
    group = cluster.hosts[node].router.default

    def apply(*_):
        while group.committed_entries and group.machine.applied < last_index:
            group.apply_entries(0)
        return False

    group.apply = apply
    cluster.cut.clear()
    return group


@pytest.mark.parametrize("history", ["restart", "older format", "unknown command", "proxied command"])
def test_joining_node_that_has_applied_part_of_the_log_passes_on_no_write(history):
    cluster = GrowingCluster(1, formats=PREVIOUS_FORMATS if history == "older format" else SUPPORTED)
    cluster.elect()
    assert Client(cluster)("SET early 1") == OK
    last_index = cluster.hosts[1].router.default.machine.applied
    if history == "older format":
        cluster.formats = SUPPORTED
        cluster.kill(1)
        cluster.start(1)
        cluster.elect()
        assert Client(cluster)("COMITY.FINALIZE") == SUPPORTED.newest
    admin = Client(cluster)
    assert admin(BLOCK) == OK
    cluster.members += (Member(2, "host2:1"),)
    cluster.segments[2], cluster.engines[2] = {}, MemoryEngine()
    group = start_behind(cluster, 2, last_index)
    assert cluster._administer(AddMember(cluster.members[-1]))
    if history == "restart":
        cluster.kill(2)
        group = start_behind(cluster, 2, last_index)
        cluster.run(200)
    assert (group.machine.applied, group.leader) == (last_index, 1)
    if history == "proxied command":
        session = new_session(group.context)
        session.queue.append([b"GET", b"early"])
        cluster.hosts[2].client_input.dispatcher.next_request(session)
    writer, commands = Client(cluster, 2), ["NONSENSE"] * (history == "unknown command") + ["SET k 1"]
    writer.send(*commands)
    cluster.run(100)
    assert admin("GET k") is None
    del group.apply
    group.context.dirty_groups[group.key] = None
    assert writer.receive(len(commands), within_ms=300)[-1] == BLOCKED


def test_joining_node_without_a_leader_says_what_it_is_waiting_for():
    cluster = GrowingCluster(1)
    cluster.elect()
    node = cluster.add_node()
    cluster.kill(1)
    cluster.kill(node)
    cluster.start(node)
    cluster.run(100)
    writer = Client(cluster, node)
    writer.send("SET k 1")
    assert writer.receive(within_ms=8000) == ["LOADING this node has not loaded the list of keyspaces yet"]


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(2))
def test_recovery_point_after_a_block_has_exactly_the_acknowledged_writes_and_restores_open(seed):
    admin = with_keyspaces(far="REPLICAS 1", **{mode: f"REPLICATION {mode}" for mode in MODES})
    cluster, draw = admin.cluster, random.Random(seed)
    backup, sent = BackupHarness(cluster), {Client(cluster, node): [] for node in (1, 2, 3) * 4}
    backup.moment()
    block_at = draw.randrange(20, 40)
    for step in range(block_at + 40):
        for number, (client, keys) in enumerate(sent.items()):
            key, pair = f"{draw.choice(MODES)}:{number}.{step}", [f"far:{number}.{step}", f"{number}.{step}"]
            script = "redis.call('set', KEYS[1], 1); return redis.call('set', KEYS[2], 1)"
            kind = draw.randrange(3)
            client.send([f"SET {key} 1", ("MSET", pair[0], 1, pair[1], 1), ("EVAL", script, 2, *pair)][kind])
            keys.append(pair if kind else [key])
        if step == block_at:
            admin.send(BLOCK)
        cluster.run(1)
    assert admin.receive() == [OK]
    image = backup.image(backup.moment())
    cluster.run(1000)
    outcomes = [
        outcome
        for client, keys in sent.items()
        for outcome in zip(
            keys, parse_replies(cluster.received(client.node, client.connection), error=str), strict=True
        )
    ]
    assert {reply for _, reply in outcomes} == {OK, BLOCKED}
    assert set(image_contents(image)) == {
        key.encode() for keys, reply in outcomes if reply == OK for key in keys
    }
    assert state_of(image.catalogue).is_blocked
    assert state_of(restored_catalogue(image, 1, 1000)) == OPEN


@pytest.mark.slow
def test_block_rejects_signed_writes_to_a_byzantine_keyspace():
    cluster = ByzantineCluster()
    cluster.run(2000)
    admin = Client(cluster)
    assert cluster.order("SET vault:k 1") == b"+OK\r\n"
    assert admin(BLOCK) == OK
    assert admin(cluster.session(b"other").order([[b"SET", b"vault:k", b"2"]])) == BLOCKED
    assert cluster.order("GET vault:k") == b"$1\r\n1\r\n"


def test_standby_accepts_only_its_follower_until_it_is_promoted():
    admin = with_keyspaces(far="REPLICAS 1")
    followers, others = ([Client(admin.cluster, node) for node in (1, 2, 3)] for _ in range(2))
    writes = "SET k 1", "MSET k 1 far:k 1", "DEL a far:a", ("EVAL", WRITING_SCRIPT, 1, "far:k")

    def replies(clients):
        return [each.pipeline(*writes) for each in clients]

    assert admin("COMITY.WRITES CLAIM t east") == OK
    assert [each("COMITY.WRITES FOLLOW t") for each in followers] == [OK] * 3
    assert (replies(followers), replies(others)) == ([[OK, OK, 0, 1]] * 3, [[STANDBY] * 4] * 3)
    assert admin("COMITY.WRITES PROMOTE t 5") == OK
    assert (replies(followers), replies(others)) == ([[FENCED] * 4] * 3, [[OK, OK, 0, 1]] * 3)
    assert followers[0]("COMITY.WRITES REPORT t 6") == FENCED
    assert status(admin)["as_of_ms"] == 5
    assert followers[0].pipeline("RESET", "SET k 1") == [b"RESET", OK]


def test_new_claim_fences_the_earlier_follower_and_keeps_its_progress():
    old = with_keyspaces()
    assert old("COMITY.WRITES PROMOTE") == "ERR this cluster is not a standby"
    assert old.pipeline("COMITY.WRITES CLAIM a east", "COMITY.WRITES FOLLOW a") == [OK, OK]
    assert old("COMITY.WRITES REPORT a 7") == OK
    new = Client(old.cluster, other_node(old))
    assert new("COMITY.WRITES CLAIM b east") == OK
    assert old("SET k 1") == FENCED
    assert old("COMITY.WRITES PROMOTE a 9") == "ERR another follower has claimed this standby"
    assert status(new)["as_of_ms"] == 7
    assert new("COMITY.WRITES CLAIM c west") == OK
    assert status(new)["as_of_ms"] == 0


def test_standby_is_promoted_while_a_node_is_down():
    admin = with_keyspaces()
    admin.cluster.kill(other_node(admin))
    assert admin.pipeline("COMITY.WRITES CLAIM a east", "SET k 1") == [OK, STANDBY]
    assert admin.pipeline("COMITY.WRITES PROMOTE", "SET k 1") == [OK, OK]


@pytest.mark.slow
def test_block_waits_for_a_departed_client_whose_deadline_has_restarted():
    admin = with_keyspaces(slow="REPLICAS 3")
    cluster, writer = admin.cluster, Client(admin.cluster, other_node(admin))
    host = cluster.hosts[writer.node]
    queued_ns = host.context.now_ns

    def let_earlier_work_advance(seconds):
        for _ in range(seconds):
            cluster.run(1000)
            host.context.deadlines.on_progress(queued_ns)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TxnWaitQueue, "pop_ready", lambda *_: [])
        writer.send("MSET k 1 slow:k 1")
        cluster.run(20)
        host.client_input.on_disconnect(writer.connection)
        let_earlier_work_advance(6)
        admin.send(BLOCK)
        let_earlier_work_advance(6)
        assert str(admin.receive()[0]).startswith("INDETERMINATE")
        assert not host.reconciler.write_drain._poll_quiet()
    assert admin(BLOCK) == OK
    assert admin("GET slow:k") == b"1"
