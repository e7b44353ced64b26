"""Every way to wait, against `timeout`, a disconnect and a shutdown."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.uploads import Uploader, feed

from comity.node.clients import input_room, waits
from comity.node.clients.admission_window import AdmissionWindow
from comity.node.runtime.config import NodeLimits
from comity.units import KIB, MIB, SECOND_NS

pytestmark = pytest.mark.slow

TIMEOUT_MS = 2000
LARGE = b"v" * (200 * KIB)


class ClosingCluster(Cluster):
    """Closes the sockets that a turn asks to close."""

    def turned(self, node, turn):
        for number in turn.close:
            self.hosts[node].client_input.on_disconnect(number)


class Scene:
    """A node with `timeout` and a client. Each way makes the client wait, and returns what ends the wait."""

    def __init__(self, monkeypatch):
        bounds = NodeLimits(
            request_deadline_ns=8 * SECOND_NS, request_memory_bytes=MIB, waiting_bytes=2 * MIB
        )
        self.cluster, self.patch = started(1, ClosingCluster, bounds=bounds), monkeypatch
        self.host = self.cluster.hosts[1]
        self.clients = self.host.clients
        assert self.admin(f"CONFIG SET timeout {TIMEOUT_MS // 1000}") == OK
        self.client = Uploader(self.cluster)
        self.connection = self.clients.connections[self.client.connection]

    def admin(self, command):
        return Client(self.cluster)(command)

    def begin(self, way):
        end = getattr(self, way)()
        reason, _ = WAYS[way]
        assert self.connection.waits & reason if reason else self.connection.outstanding
        return end

    def blocked(self):
        self.client.send("BLPOP jobs 0")
        return lambda: self.admin("RPUSH jobs job")

    def after_freeze(self):
        self.clients.waits.begin(self.connection, waits.AFTER_FREEZE)
        self.client.send("SET k v")
        return lambda: self.clients.waits.end(self.connection, waits.AFTER_FREEZE)

    def slow_disk(self):
        synced, write = self.host.fast_path.on_wal_written, []
        self.patch.setattr(type(self.host.fast_path), "on_wal_written", lambda _, at: write.append(at))
        self.client.send("SET k v")
        return lambda: (self.patch.undo(), *map(synced, write))

    def next_turn(self):
        self.clients.defer(self.connection)
        self.host.client_input.on_data(self.connection.number, b"SET k v\r\n")
        return lambda: None

    def parked(self):
        router = self.host.router
        router.tables[0].set_owners({}, router.migrating_placeholder, True, ())
        self.client.send("SET k v")
        return lambda: router.tables[0].set_owners({}, router.default, True, ())

    def held_output(self):
        hold = self.clients.held_output.hold_later(self.connection)
        self.client.send("PING")
        return lambda: self.clients.held_output.release(hold)

    def behind_held_output(self):
        self.clients.held_output.hold_all(self.connection)
        self.client.send("SET k v")
        return lambda: self.clients.held_output.release_all(self.connection)

    def output_room(self):
        assert self.admin(["SET", "large", LARGE]) == OK
        self.clients.output_room.on_measured({-1: 2 * MIB})
        self.client.send("GET large")
        return lambda: self.clients.output_room.on_measured({})

    def paused(self):
        assert self.admin("CLIENT PAUSE 60000 WRITE") == OK
        self.client.send("SET k v")
        return lambda: self.admin("CLIENT UNPAUSE")

    def outage(self):
        assert self.admin("CONFIG SET comity-outage wait") == OK
        self.patch.setattr(self.clients.outage, "has_recovered", lambda *_: False)
        end_migration = self.parked()
        self.cluster.run(8100)
        end_migration()
        return self.patch.undo

    def in_line(self):
        self.patch.setattr(AdmissionWindow, "has_room", lambda _: False)
        self.client.send(*["SET k v"] * 10)
        return self.patch.undo

    def full_line(self):
        self.patch.setattr(AdmissionWindow, "has_room", lambda _: False)
        Client(self.cluster).send(["SET", "other", LARGE])
        self.client.upload("SET", "k", LARGE).feed()
        return self.patch.undo

    def input_room(self):
        self.patch.setattr(input_room, "MEDIUM_TURNS", 0)
        self.client.upload("SET", "k", LARGE * 2).feed()
        return self.patch.undo

    def rate_limit(self):
        assert self.admin("CONFIG SET comity-requests-per-user 10") == OK
        self.client.pipeline(*["PING"] * 55)  # The debt lasts 4.5 s.
        self.client.upload("SET", "k", "v")
        return lambda: self.cluster.run(200)

    def slow_reader(self):
        self.host.client_input.on_writable(self.connection.number, False)
        self.client.send("SET k v")
        return lambda: self.host.client_input.on_writable(self.connection.number, True)


WAYS = {
    "blocked": (0, [[b"jobs", b"job"]]),
    "slow_disk": (0, [OK]),
    "next_turn": (waits.NEXT_TURN, [OK]),
    "parked": (waits.PARKED, [OK]),
    "held_output": (waits.HELD_OUTPUT, [b"PONG"]),
    "behind_held_output": (waits.BEHIND_HELD_OUTPUT, [OK]),
    "output_room": (waits.OUTPUT_ROOM, [LARGE]),
    "paused": (waits.PAUSED, [OK]),
    "outage": (waits.OUTAGE, [OK]),
    "in_line": (waits.IN_LINE, [OK] * 10),
    "full_line": (waits.FULL_LINE, [OK]),
    "input_room": (waits.INPUT_ROOM, [OK]),
    "rate_limit": (waits.RATE_LIMIT, [OK]),
    "slow_reader": (waits.SLOW_READER, [OK]),
    "after_freeze": (waits.AFTER_FREEZE, [OK]),
}
"""For each method of `Scene`: its reason, or 0 for an outstanding command, and the replies after the wait."""


@pytest.fixture
def scene(monkeypatch):
    return Scene(monkeypatch)


def test_every_reason_has_a_way():
    assert {reason for reason, _ in WAYS.values()} == {0, *waits.EFFECTS}


@pytest.mark.parametrize("way", WAYS)
def test_timeout_starts_when_the_wait_ends(scene, way):
    end = scene.begin(way)
    scene.cluster.run({"next_turn": 0, "slow_reader": TIMEOUT_MS - 100}.get(way, 2 * TIMEOUT_MS + 200))
    assert not scene.cluster.received(1, scene.client.connection)
    end()
    scene.cluster.turn(1)
    feed(scene.cluster, [scene.client], 200)
    scene.cluster.run(TIMEOUT_MS - 250)
    assert scene.client.receive(within_ms=2) == WAYS[way][1]
    assert not scene.connection.closed
    scene.cluster.run(1500)
    assert scene.connection.closed


def test_timeout_closes_a_client_that_reads_no_replies(scene):
    scene.begin("slow_reader")
    scene.cluster.run(TIMEOUT_MS + 1100)
    assert scene.connection.closed


def test_client_list_counts_idle_time_from_the_reply(scene):
    end = scene.begin("blocked")
    scene.cluster.run(5000)
    end()
    scene.cluster.run(1100)
    assert b" idle=1 " in scene.admin(f"CLIENT LIST ID {scene.connection.client_id}")


@pytest.mark.parametrize("way", WAYS)
def test_disconnect_drops_the_waiting_commands_and_holds_up_nobody(scene, way):
    end = scene.begin(way)
    scene.host.client_input.on_disconnect(scene.connection.number)
    end()
    scene.cluster.turn(1)
    scene.cluster.run(300)
    assert Client(scene.cluster).pipeline(*["SET other 1"] * 10) == [OK] * 10
    assert scene.admin("EXISTS k jobs") == (way in ("blocked", "slow_disk"))
    assert not scene.cluster.received(1, scene.client.connection)
    assert not scene.clients.has_work


@pytest.mark.parametrize("way", [way for way in WAYS if way != "slow_disk"])
def test_shutdown_does_not_wait_for_the_end_of_a_wait(scene, way):
    scene.begin(way)
    scene.host.stop(worker_grace_ns=0)
    scene.cluster.turn(1)
    scene.cluster.run(3000)
    assert scene.host.stopped
    assert scene.connection.closing
    assert scene.client.receive(within_ms=2) in ([], [None], WAYS[way][1])


@pytest.mark.parametrize("way", ["parked", "output_room", "paused", "outage", "in_line", "slow_reader"])
def test_end_of_one_wait_does_not_end_another(scene, way):
    end = scene.begin(way)
    scene.clients.held_output.hold_all(scene.connection)
    end()
    scene.cluster.turn(1)
    scene.cluster.run(300)
    assert scene.connection.answered_commands == 0
    scene.clients.held_output.release_all(scene.connection)
    scene.cluster.turn(1)
    assert scene.client.receive(len(WAYS[way][1])) == WAYS[way][1]


def test_lost_wake_up_breaks_an_invariant(scene):
    end = scene.begin("paused")
    scene.patch.setattr(scene.clients.waits, "wake", lambda _: None)
    with pytest.raises(AssertionError, match="nothing will resume"):
        end()
