"""A client of a node without a replica sees only a delay when the replica that has its request fails."""

import re
from collections import Counter

import pytest
from tests.support.backup_cluster import BackupHarness
from tests.support.feed_consumer import Consumer
from tests.support.live_restore import restore_as
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.idempotency import InflightRequest
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.messages import core as messages
from comity.node.runtime.turn import Turn
from comity.store.limits import ReplicatedLimits, StoreLimits

pytestmark = pytest.mark.slow

GATEWAY, LEADER, FOLLOWERS = 1, 3, (4, 5)
INCR = "return redis.call('INCR', KEYS[1])"
GET = "return redis.call('GET', KEYS[1])"
INCR_UNDECLARED = "redis.call('INCR', 'elsewhere') " + INCR
LIBRARY = "#!lua name=l\nredis.register_function('up', function(k) return redis.call('INCR', k[1]) end)"
Command = tuple[str | int, ...]

REQUESTS: list[tuple[list[Command], bytes]] = [
    ([("INCR", "o:a")], b":1\r\n"),
    ([("MULTI",), ("INCR", "o:b"), ("EXEC",)], b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"),
    ([("EVAL", INCR, 1, "o:c")], b":1\r\n"),
    ([("FCALL", "up", 1, "o:d")], b":1\r\n"),
    ([("GET", "o:e"), ("INCR", "o:e"), ("GET", "o:e")], b"$-1\r\n:1\r\n$1\r\n1\r\n"),
    ([("EVAL", script, 1, "o:f") for script in (GET, INCR, GET)], b"$-1\r\n:1\r\n$1\r\n1\r\n"),
    ([("EVAL", INCR_UNDECLARED, 1, "o:g")], b":1\r\n"),
    ([("CLIENT", "ONCE", "me", 1, "INCR", "o:h")], b":1\r\n"),
    ([("INCR", "o:many")] * 200, b"".join(b":%d\r\n" % number for number in range(1, 201))),
    ([("BRPOP", "o:jobs", 0)], b"*2\r\n$6\r\no:jobs\r\n$1\r\n1\r\n"),
    ([("GET", "o:missing")], b"$-1\r\n"),
    ([("WATCH", "o:missing")], b"+OK\r\n"),
]


class Shard(Cluster):
    """Five nodes, of which the last three replicate the keyspace `o`."""

    def __init__(self, replication: str = "raft", limits: StoreLimits | None = None) -> None:
        self.held_kind = -1
        """The kind of the messages between `GATEWAY` and `LEADER` that are put aside."""
        self.held: list[tuple[int, int, bytes]] = []
        super().__init__(5, limits=limits)
        self.elect()
        create = ("KEYSPACE", "CREATE", "o", "REPLICATION", replication, "REPLICAS", 3, "NODES", "3,4,5")
        assert self.ask(*create) == b"+OK\r\n"
        self.ask("FUNCTION", "LOAD", LIBRARY)
        assert self.ask("LPUSH", "o:jobs", 1, 2) == b":2\r\n"
        self.run(1200)

    def ask(self, *command: str | int) -> bytes:
        return self.call(GATEWAY, command, within_ms=4000)

    def turned(self, node: int, turn: Turn) -> None:
        for peer, envelopes in turn.frames:
            if {node, peer} == {GATEWAY, LEADER}:
                held = [each for each in envelopes if self._is_held(*each)]
                self.held += held
                envelopes[:] = [each for each in envelopes if each not in held]

    def _is_held(self, group: int, kind: int, body: bytes) -> bool:
        """Internal requests pass, such as the read that precedes a pop."""
        if kind != self.held_kind:
            return False
        message = messages.decode(messages.Relay if kind == messages.KIND_RELAY else messages.Relayed, body)
        inflight = self.hosts[GATEWAY].router.proxies[group].requests[message.request]
        return not inflight.client_request.is_internal

    def release(self) -> None:
        """Deliver the held requests."""
        self.held_kind = -1
        self.hosts[LEADER].peer_input.on_frame(GATEWAY, self.held)
        self.turn(LEADER)

    def isolate(self, *nodes: int) -> None:
        self.cut |= {pair for node in nodes for peer in self.hosts for pair in ((node, peer), (peer, node))}

    def begin(self, held_kind: int) -> list[int]:
        self.held_kind = held_kind
        clients = [self.connect(GATEWAY) for _ in REQUESTS]
        for client, (commands, _) in zip(clients, REQUESTS, strict=True):
            self.send(GATEWAY, client, *commands)
        self.run(50)
        assert len(self.held) >= len(REQUESTS)
        self.held_kind = -1
        return clients

    def check_executed_once(self, clients: list[int]) -> None:
        assert [self.received(GATEWAY, client) for client in clients] == [reply for _, reply in REQUESTS]
        for key in ("elsewhere", *(f"o:{name}" for name in "abcdefgh")):
            assert self.ask("GET", key) == b"$1\r\n1\r\n", key
        assert self.ask("GET", "o:many") == b"$3\r\n200\r\n"
        assert self.ask("LLEN", "o:jobs") == b":1\r\n"


lost_messages = pytest.mark.parametrize(
    "lost", [messages.KIND_RELAY, messages.KIND_RELAYED], ids=["request", "reply"]
)


@pytest.mark.soak_combinations
@lost_messages
@pytest.mark.parametrize("fault", ["kill", "isolate"])
@pytest.mark.parametrize("replication", ["raft", "chain", "primary-backup"])
def test_requests_run_once_when_their_replica_fails(replication: str, fault: str, lost: int) -> None:
    cluster = Shard(replication)
    clients = cluster.begin(lost)
    getattr(cluster, fault)(LEADER)
    cluster.run(4500)
    cluster.check_executed_once(clients)


def test_requests_that_arrive_after_they_were_moved_have_no_effect() -> None:
    cluster = Shard()
    clients = cluster.begin(messages.KIND_RELAY)
    cluster.cut.add((LEADER, GATEWAY))
    cluster.run(2500)
    cluster.release()
    cluster.run(500)
    cluster.check_executed_once(clients)


@lost_messages
def test_requests_run_once_when_a_reshard_removes_their_group(
    lost: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.control.migration.coordinator.CLEANUP_GRACE_NS", 0)
    cluster = Shard()
    clients = cluster.begin(lost)
    cluster.send(2, cluster.connect(2), ("KEYSPACE", "ALTER", "o", "SHARDS", 4))
    cluster.run(4500)
    assert len(cluster.hosts[GATEWAY].router.tables[0].owners[b"o"].groups) == 4
    cluster.check_executed_once(clients)


def test_pop_waits_for_its_outcome_beyond_the_deadline() -> None:
    cluster = Shard()
    cluster.held_kind = messages.KIND_RELAY
    worker, writer = cluster.connect(GATEWAY), cluster.connect(GATEWAY)
    cluster.send(GATEWAY, worker, ("BRPOP", "o:jobs", 0))
    cluster.run(10)
    cluster.cut |= {(node, peer) for node in FOLLOWERS for peer in cluster.hosts}
    cluster.release()
    cluster.run(8000)
    assert not cluster.received(GATEWAY, worker)
    cluster.cut.clear()
    cluster.run(4000)
    assert cluster.received(GATEWAY, worker).endswith(b"o:jobs\r\n$1\r\n1\r\n")
    cluster.send(GATEWAY, writer, ("LLEN", "o:jobs"))
    cluster.run(100)
    assert cluster.received(GATEWAY, writer) == b":1\r\n"


@pytest.mark.parametrize("command", [("INCR", "o:a"), ("EVAL", INCR, 1, "o:a")], ids=["plain", "script"])
def test_evicted_channel_is_replaced_and_never_repeats_a_write(command: Command) -> None:
    cluster = Shard(limits=StoreLimits(replicated=ReplicatedLimits(clients=1)))

    def evict_channels(client: str) -> bytes:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("comity.store.sessions.channels.MIN_KEPT_MINUTES", -1)
            reply = cluster.call(LEADER, ("CLIENT", "ONCE", client, 1, "INCR", "o:z"))
            cluster.run(300)  # Every replica must apply this under the same rule.
        return reply

    assert evict_channels("first") == b":1\r\n"
    assert cluster.ask(*command) == b":1\r\n"
    cluster.run(200)
    cluster.held_kind, client = messages.KIND_RELAYED, cluster.connect(GATEWAY)
    cluster.send(GATEWAY, client, command)
    cluster.run(20)
    assert evict_channels("second") == b":2\r\n"
    cluster.kill(LEADER)
    cluster.run(3000)
    assert cluster.received(GATEWAY, client).startswith(b"-INDETERMINATE")
    assert cluster.ask(*command) == b":3\r\n"


def test_requests_that_arrive_after_a_cutover_run_in_the_new_shards() -> None:
    cluster = Shard()
    clients = cluster.begin(messages.KIND_RELAY)
    cluster.send(2, cluster.connect(2), ("KEYSPACE", "ALTER", "o", "SHARDS", 4))
    cluster.run(300)
    router = cluster.hosts[LEADER].router
    assert len(router.tables[0].owners[b"o"].groups) == 4
    assert cluster.held[0][0] in router.replicas
    cluster.release()
    cluster.run(1000)
    cluster.check_executed_once(clients)


def test_replies_in_unused_channels_make_room_for_a_large_job() -> None:
    cluster = Shard(limits=StoreLimits(replicated=ReplicatedLimits(clients_answer_bytes=500_000)))
    job = "x" * 600_000
    cluster.ask("RPUSH", "o:large", job, job)
    first_reply = cluster.ask("RPOP", "o:large")
    cluster.kill(GATEWAY)
    cluster.wall_ms += 3600_000
    cluster.start(GATEWAY)
    cluster.run(3000)
    check_pop_survives_failover(cluster, first_reply)


def test_large_reply_does_not_take_the_room_of_the_next_in_its_channel() -> None:
    cluster = Shard(limits=StoreLimits(replicated=ReplicatedLimits(clients_answer_bytes=500_000)))
    job = "x" * 600_000
    cluster.ask("RPUSH", "o:large", job, job)
    check_pop_survives_failover(cluster, cluster.ask("RPOP", "o:large"))


def check_pop_survives_failover(cluster: Shard, expected: bytes) -> None:
    cluster.cut.add((LEADER, GATEWAY))
    worker = cluster.connect(GATEWAY)
    cluster.send(GATEWAY, worker, ("RPOP", "o:large"))
    cluster.run(50)
    assert cluster.call(LEADER, ("LLEN", "o:large")) == b":0\r\n"
    cluster.kill(LEADER)
    cluster.run(3000)
    reply = cluster.received(GATEWAY, worker)
    assert (reply[:50], len(reply)) == (expected[:50], len(expected))


POP = ("RPOP", "o:large")
POP_SCRIPT = ("EVAL", "return redis.call('RPOP', KEYS[1])", 1, "o:large")
POPS: dict[str, list[Command]] = {
    "plain": [POP],
    "blocking": [("BRPOP", "o:large", 0)],
    "script": [POP_SCRIPT],
    "multi": [("MULTI",), POP, ("EXEC",)],
    "pipeline": [POP, ("LLEN", "o:large"), POP],
    "scripts": [POP_SCRIPT, POP_SCRIPT],
}
SMALL_TABLE = StoreLimits(replicated=ReplicatedLimits(clients_answer_bytes=100_000))


def start_workers(cluster: Shard, requests: list[list[Command]], jobs: int, job_bytes: int) -> list[int]:
    for number in range(jobs):
        push = ("LPUSH", "o:large", f"<{number}{'x' * job_bytes}>")
        assert cluster.call(LEADER, push, within_ms=4000)[:1] == b":"
    workers = [cluster.connect(GATEWAY) for _ in requests]
    for worker, commands in zip(workers, requests, strict=True):
        cluster.hosts[GATEWAY].client_input.on_data(worker, b"".join(map(encode, commands)))
    cluster.turn(GATEWAY)
    return workers


def check_jobs_arrived_once(cluster: Shard, workers: list[int], jobs: int) -> None:
    received = [[*map(int, re.findall(rb"<(\d+)x+>", cluster.received(GATEWAY, each)))] for each in workers]
    assert sorted(number for numbers in received for number in numbers) == [*range(jobs)]
    assert all(numbers == sorted(numbers) for numbers in received)


@pytest.mark.parametrize("fault", ["kill", "reshard"])
def test_large_jobs_survive_the_loss_of_their_replies(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.control.migration.coordinator.CLEANUP_GRACE_NS", 0)
    cluster = Shard()
    on_replies = GroupProxy._on_replies

    def lose_reply(proxy: GroupProxy, inflight: InflightRequest, relayed: messages.Relayed) -> None:
        if inflight.ticket is None:
            on_replies(proxy, inflight, relayed)

    with monkeypatch.context() as patch:  # `held_kind` misses large messages.
        patch.setattr(GroupProxy, "_on_replies", lose_reply)
        workers = start_workers(cluster, [*POPS.values()][:4], 4, 3 << 20)
        cluster.run(200)
    assert sum(len(proxy.requests) for proxy in cluster.hosts[GATEWAY].router.proxies.values()) == 4
    assert cluster.call(LEADER, ("LLEN", "o:large")) == b":0\r\n"
    if fault == "kill":
        cluster.kill(LEADER)
    else:
        cluster.send(2, cluster.connect(2), ("KEYSPACE", "ALTER", "o", "SHARDS", 2))
    cluster.run(4500)
    check_jobs_arrived_once(cluster, workers, 4)


@pytest.mark.parametrize("form", POPS)
def test_pops_wait_while_lost_replies_fill_the_room(form: str) -> None:
    cluster, jobs = Shard(limits=SMALL_TABLE), 32 if form in ("pipeline", "scripts") else 20
    cluster.held_kind = messages.KIND_RELAYED
    workers = start_workers(cluster, [], jobs, 15_000)
    for sharing in (1, 2, 2, 2, 1):  # The fourth request fills the room.
        workers += start_workers(cluster, [[POP]] * sharing, 0, 0)
        cluster.run(60)
    cluster.held_kind = -1
    workers += start_workers(cluster, [POPS[form]] * 12, 0, 0)
    cluster.run(30)
    assert cluster.call(LEADER, ("LLEN", "o:large")) == b":%d\r\n" % (jobs - 7)
    cluster.kill(LEADER)
    cluster.run(3000)
    check_jobs_arrived_once(cluster, workers, jobs)
    assert cluster.ask("INCR", "o:a") == b":1\r\n"


def test_replies_of_tickets_do_not_evict_client_sessions() -> None:
    cluster, once = Shard(limits=SMALL_TABLE), ("CLIENT", "ONCE", "me", 1, "INCR", "o:a")
    assert cluster.call(LEADER, once) == b":1\r\n"
    workers = start_workers(cluster, [POPS["multi"]] * 12, 12, 60_000)
    cluster.run(500)
    check_jobs_arrived_once(cluster, workers, 12)
    assert cluster.call(LEADER, once) == b":1\r\n"


def test_backup_and_change_feed_have_each_write_once_despite_fenced_tickets() -> None:
    cluster = Shard()
    assert cluster.ask("CONFIG", "SET", "o:comity-changes", "yes") == b"+OK\r\n"
    backup, consumer = BackupHarness(cluster), Consumer(cluster)
    backup.moment()  # The writes must be replayed from the log.
    clients = cluster.begin(messages.KIND_RELAY)
    cluster.cut.add((LEADER, GATEWAY))
    cluster.run(2500)
    machine = cluster.hosts[LEADER].router.replicas[cluster.held[0][0]].machine
    applied = machine.applied
    cluster.release()
    cluster.run(50)
    assert machine.applied > applied, "the fenced writes must be in the log"
    cluster.cut.clear()
    cluster.run(1500)
    cluster.check_executed_once(clients)

    counts = {b"o:%c" % name: 1 for name in b"abcdefgh"} | {b"o:many": 200}
    assert Counter(event[b"key"] for event in consumer.drain()) == counts | {b"o:jobs": 1}
    restore_as(cluster, backup.image(backup.moment()), "o", "copy")
    assert len(backup.do("KEYS", "copy:*")) == len(counts) + 1
    assert {key: int(backup.do("GET", b"copy" + key[1:])) for key in counts} == counts
    assert backup.do("LRANGE", "copy:jobs", 0, -1) == [b"2"]
