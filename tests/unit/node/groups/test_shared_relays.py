"""Single commands of many clients share a proxied request, and each client sees only its own outcome."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.base import STALE_EPOCH
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages import core as messages
from comity.node.runtime.turn import Turn

pytestmark = pytest.mark.slow

PROXY, LEADER, CLIENTS = 1, 3, 6
KEYS = [f"o:{number}" for number in range(CLIENTS)]


class Crowd(Cluster):
    """Five nodes, of which the last three replicate the keyspace `o`, and several clients of the first."""

    def __init__(self, bounds: NodeLimits | None = None) -> None:
        self.held_kind = -1
        self.held: list[tuple[int, int, bytes]] = []
        self.relays: list[tuple[int, int]] = []
        """The target and the number of commands of each proxied request."""
        super().__init__(5, bounds=bounds)
        self.elect()
        assert self.ask("KEYSPACE", "CREATE", "o", "NODES", "3,4,5") == b"+OK\r\n"
        self.run(1200)
        self.crowd = [self.connect(PROXY) for _ in KEYS]
        self.relays.clear()

    def ask(self, *command: str | int) -> bytes:
        return self.call(PROXY, command, within_ms=4000)

    def turned(self, node: int, turn: Turn) -> None:
        for peer, envelopes in turn.frames:
            for _, kind, body in envelopes:
                if kind == messages.KIND_RELAY:
                    self.relays.append((peer, len(messages.decode(messages.Relay, body).commands)))
            self.held += [each for each in envelopes if each[1] == self.held_kind]
            envelopes[:] = [each for each in envelopes if each[1] != self.held_kind]

    def send_together(self, name: str, *args: str, held_kind: int = -1) -> None:
        self.held_kind = held_kind
        commands = [encode((name, key, *(arg.format(key) for arg in args))) for key in KEYS]
        self.hosts[PROXY].client_input.on_chunks(dict(zip(self.crowd, commands, strict=True)))
        self.turn(PROXY)
        self.run(20)
        self.held_kind = -1

    def outputs(self) -> list[bytes]:
        return [self.received(PROXY, client) for client in self.crowd]


def test_clients_share_requests_and_keep_their_replies_and_sessions() -> None:
    cluster = Crowd()
    cluster.send_together("SET", "{}")
    assert cluster.outputs() == [b"+OK\r\n"] * CLIENTS
    sessions = [cluster.hosts[PROXY].clients.connections[client].session for client in cluster.crowd]
    assert all(session.tokens and session.written for session in sessions)
    cluster.send_together("GET")
    assert cluster.outputs() == [b"$3\r\n%b\r\n" % key.encode() for key in KEYS]
    assert cluster.relays == [(LEADER, CLIENTS)] * 2


def test_commands_behind_a_batch_in_flight_leave_together() -> None:
    cluster = Crowd()
    cluster.send_together("INCR", held_kind=messages.KIND_RELAY)
    for key in KEYS[:3]:
        cluster.send(PROXY, cluster.connect(PROXY), ("INCR", key))
        cluster.run(1)
    cluster.hosts[LEADER].peer_input.on_frame(PROXY, cluster.held)
    cluster.turn(LEADER)
    cluster.run(20)
    assert cluster.relays == [(LEADER, CLIENTS), (LEADER, 3)]


@pytest.mark.soak_combinations
@pytest.mark.parametrize("lost", [messages.KIND_RELAY, messages.KIND_RELAYED], ids=["request", "reply"])
@pytest.mark.parametrize("fault", ["kill", "reshard"])
def test_shared_writes_run_once(fault: str, lost: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.control.migration.coordinator.CLEANUP_GRACE_NS", 0)
    cluster = Crowd()
    cluster.send_together("INCR", held_kind=lost)
    assert len(cluster.held) == 1
    if fault == "kill":
        cluster.kill(LEADER)
    else:
        cluster.send(2, cluster.connect(2), ("KEYSPACE", "ALTER", "o", "SHARDS", 2))
    cluster.run(4000)
    assert cluster.outputs() == [b":1\r\n"] * CLIENTS
    cluster.send_together("INCR")
    assert cluster.outputs() == [b":2\r\n"] * CLIENTS


def test_shared_sets_that_arrive_after_their_retry_have_no_effect() -> None:
    cluster = Crowd()
    cluster.send_together("SET", "old", held_kind=messages.KIND_RELAY)
    cluster.cut.add((LEADER, PROXY))
    cluster.run(2500)
    assert cluster.outputs() == [b"+OK\r\n"] * CLIENTS
    assert cluster.ask("SET", KEYS[0], "new") == b"+OK\r\n"
    cluster.hosts[LEADER].peer_input.on_frame(PROXY, cluster.held)
    cluster.turn(LEADER)
    cluster.run(50)
    assert cluster.ask("GET", KEYS[0]) == b"$3\r\nnew\r\n"


@pytest.mark.parametrize("is_lost", [False, True])
def test_large_replies_end_a_shared_request(is_lost: bool) -> None:
    cluster, value = Crowd(), "x" * 17_000
    cluster.send_together("SET", value)
    assert cluster.outputs() == [b"+OK\r\n"] * CLIENTS
    with pytest.MonkeyPatch.context() as patch:
        if is_lost:
            patch.setattr("comity.node.groups.proxy.GroupProxy._on_replies", lambda *_: None)
        cluster.send_together("GETDEL")
    if is_lost:
        assert cluster.call(LEADER, ("EXISTS", *KEYS)) == b":%d\r\n" % (CLIENTS - 2)
        cluster.kill(LEADER)
        cluster.run(3000)
    assert cluster.outputs() == [b"$17000\r\n%b\r\n" % value.encode()] * CLIENTS


def test_lost_request_holds_back_later_commands_only_briefly() -> None:
    cluster = Crowd()
    cluster.send_together("INCR", held_kind=messages.KIND_RELAY)
    assert cluster.call(PROXY, ("INCR", "o:other"), within_ms=100) == b":1\r\n"


@pytest.mark.parametrize("is_locked_late", [False, True])
@pytest.mark.parametrize(("name", "reply"), [("GET", b"$-1\r\n"), ("INCR", b":1\r\n")])
def test_locked_key_holds_back_only_its_own_client(
    name: str, reply: bytes, is_locked_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Crowd()
    replica = cluster.hosts[LEADER].router.by_name[b"o"]
    if is_locked_late:
        with monkeypatch.context() as patch:  # The request waits at the replica until the key is locked.
            patch.setattr(type(replica), "frozen", property(lambda each: each is replica))
            replica.admission_epoch = STALE_EPOCH
            cluster.send_together(name)
    monkeypatch.setattr(type(replica), "has_locks", property(lambda each: each is replica))
    monkeypatch.setattr(replica, "is_blocked", lambda args: args[1] == b"o:2")
    if not is_locked_late:
        cluster.send_together(name)
    cluster.run(30)
    assert cluster.outputs() == [b"" if key == "o:2" else reply for key in KEYS]
    monkeypatch.undo()
    cluster.run(30)
    assert cluster.outputs()[2] == reply


def test_read_does_not_fail_because_the_replies_to_others_are_large() -> None:
    cluster, value = Crowd(NodeLimits(waiting_bytes=100_000)), "x" * 30_000
    for key in KEYS:
        assert cluster.ask("SET", key, value) == b"+OK\r\n"
    cluster.send_together("GET")
    assert [output[:6] for output in cluster.outputs()] == [b"$30000"] * CLIENTS


def test_full_shard_rejects_only_the_shared_writes_that_add_data() -> None:
    cluster = Crowd()
    cluster.send_together("SET", "v")
    cluster.outputs()
    assert cluster.ask("CONFIG", "SET", "o:maxmemory", 1) == b"+OK\r\n"
    cluster.run(200)
    commands = map(encode, zip(["DEL", "INCR", "UNLINK"] * 2, KEYS, strict=True))
    cluster.hosts[PROXY].client_input.on_chunks(dict(zip(cluster.crowd, commands, strict=True)))
    cluster.turn(PROXY)
    cluster.run(50)
    assert cluster.relays[-1] == (LEADER, CLIENTS)
    assert [output[:4] for output in cluster.outputs()] == [b":1\r\n", b"-OOM", b":1\r\n"] * 2


def test_client_that_leaves_does_not_affect_the_retry_of_the_others() -> None:
    cluster = Crowd()
    cluster.send_together("INCR", held_kind=messages.KIND_RELAY)
    cluster.hosts[PROXY].client_input.on_disconnect(cluster.crowd.pop(0))
    cluster.kill(LEADER)
    cluster.run(3000)
    assert cluster.outputs() == [b":1\r\n"] * (CLIENTS - 1)


def test_stalled_group_holds_back_its_neighbour_only_once() -> None:
    cluster = Crowd()
    assert cluster.ask("KEYSPACE", "CREATE", "p", "NODES", "3,4,5") == b"+OK\r\n"
    cluster.run(1200)
    for count in range(1, 5):
        cluster.crowd = [cluster.connect(PROXY) for _ in KEYS]
        cluster.send_together("INCR", held_kind=messages.KIND_RELAY)
        assert cluster.call(PROXY, ("INCR", "p:a"), within_ms=100 if count == 1 else 15) == b":%d\r\n" % count
