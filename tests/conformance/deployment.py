"""An in-memory cluster with one keyspace under test, and a client that uses it."""

import json
import re
import shlex

import hiredis
from msgspec.structs import replace
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.formats.versions import SUPPORTED
from comity.node.groups.local import LocalReplica
from comity.replica import Done, Member
from comity.replica.members import AddMember, PromoteMember

NAME = "vault"
"""The keyspace under test. The Byzantine test cluster fixes this name."""
UNSUPPORTED = re.compile(
    r"ERR ((CONFIG SET .* - )?\S+ is not supported in keyspace|keyspace '\S+' is leaderless and ).*: .+"
)
RETRYABLE = ("TRYAGAIN", "CLUSTERDOWN", "LOADING")
"""Errors which guarantee that nothing was done."""


class UnsupportedError(Exception):
    """The server said that a command is not possible in this keyspace, and why."""


class GrowingCluster(Cluster):
    """A cluster that a new node with an empty disk can join."""

    def configured(self, config):
        return replace(config, joining=config.node > self.count)

    def add_node(self):
        node = len(self.members) + 1
        self.call(1, ("COMITY.TOKEN", "INVITE", node), within_ms=3000)  # Required once there are users.
        self.members += (Member(node, f"host{node}:1"),)
        self.segments[node], self.engines[node] = {}, type(self.engines[1])()
        self.start(node)
        for operation in (AddMember(self.members[-1]), PromoteMember(node)):
            assert any(self._administer(operation) for _ in range(20)), operation
        return node

    def _administer(self, operation):
        outcomes = []
        leader = next(host for host in self.hosts.values() if host.default.is_leader)
        leader.set_time(self.now_ns, self.wall_ms)
        leader.administer("default", operation, outcomes.append)
        self.turn(leader.config.node)
        self.run(200)
        return outcomes and isinstance(outcomes[0], Done)


class Client:
    """One connection. Commands are shell-quoted text in which `@` stands for the keyspace's prefix."""

    def __init__(self, cluster, node, database=0):
        self.cluster, self.node = cluster, node
        self.connection = cluster.connect(node)
        if database:
            assert self(f"SELECT {database}") == "OK"

    def send(self, *commands):
        texts = [command.replace("@", f"{NAME}:") for command in commands]
        words = [shlex.split(text) if '"' in text else text.split() for text in texts]  # shlex is slow.
        self.cluster.send(self.node, self.connection, *words)

    def receive_bytes(self, within_ms=10_000):
        for _ in range(within_ms):
            if data := self.cluster.received(self.node, self.connection):
                return data
            self.cluster.run(1)
        raise AssertionError(f"node {self.node} sent nothing within {within_ms} ms")

    def receive(self):
        (reply,) = map(_decoded, parse_replies(self.receive_bytes()))
        if isinstance(reply, hiredis.ReplyError) and UNSUPPORTED.match(str(reply)):
            raise UnsupportedError(str(reply))
        return reply

    def attempt(self, command):
        """The reply, which may be an error. Retries errors that guarantee that nothing was done."""
        for _ in range(100):
            self.send(command)
            reply = self.receive()
            if not (isinstance(reply, Exception) and str(reply).startswith(RETRYABLE)):
                break
            self.cluster.run(100)
        return reply

    def __call__(self, command):
        reply = self.attempt(command)
        assert not isinstance(reply, Exception), f"{command[:80]}: {reply}"
        return reply


def _decoded(reply):
    if isinstance(reply, list):
        return [_decoded(each) for each in reply]
    return reply.decode("latin-1") if isinstance(reply, bytes) else reply


class Deployment:
    """The cluster of one scenario. Commands go to `node`, which a state transition may change.

    In a `database` other than 0, the keyspace under test is that database, and the prefix is ordinary text.
    """

    def __init__(self, mode, shards, database=0):
        self.node, self.database = 1, database
        self.keyspace = f":db{database}" if database else NAME
        self.cluster = (
            ByzantineCluster(open_=True, charter_format=SUPPORTED.newest)
            if mode == "byzantine"
            else GrowingCluster(3)
        )
        self.wait_until_ready()
        if mode != "byzantine":
            self.change(f"CREATE {self.keyspace} {definition(mode, shards)} REPLICAS 3")

    def connect(self, node=None):
        return Client(self.cluster, node or self.node, self.database)

    def __call__(self, command):
        client = self.connect()
        reply = client(command)
        self.cluster.finish_with(client.node, client.connection)
        return reply

    def json(self, command):
        return json.loads(self(command))

    def wait(self, condition, what, within_ms=30_000):
        """Advance virtual time until the condition holds."""
        deadline_ns, step_ms = self.cluster.now_ns + within_ms * 1_000_000, 10
        while not condition():
            assert self.cluster.now_ns < deadline_ns, f"after {within_ms} ms, still not true: {what}"
            self.cluster.run(step_ms)
            step_ms = min(2 * step_ms, 500)

    def expect(self, command, expected):
        """Check a read. Only a keyspace that is not linearizable may return a stale value first."""
        if self.json(f"KEYSPACE INFO {self.keyspace}")["level"] != "linearizable":
            self.wait(lambda: self(command) == expected, f"{command} returns {expected!r}")
        else:
            assert (reply := self(command)) == expected, f"{command} returned {reply!r}, not {expected!r}"

    def wait_until_ready(self):
        hosts = self.cluster.hosts.values()
        self.wait(
            lambda: all(host.metadata_group.ready and host.health()[0] for host in hosts), "nodes are ready"
        )

    def change(self, words):
        """Run a KEYSPACE command and wait until its migration has ended on every node."""
        assert Client(self.cluster, self.node)(f"KEYSPACE {words}") == "OK"

        def settled(control):
            catalogue = control.catalogue
            moving = any(
                set(each.nodes) != set(each.view.everyone()) or each.view.joining or each.view.outgoing
                for each in catalogue.keyspaces.values()
            )
            busy = catalogue.desired or catalogue.migrations or moving
            return catalogue.has_keyspace(self.keyspace) and not busy

        self.wait(
            lambda: all(settled(host.metadata_group) for host in self.cluster.hosts.values()), words, 60_000
        )
        assert "trouble" not in self.json(f"KEYSPACE INFO {self.keyspace}")
        self.wait_until_ready()

    def stores(self, key, marker):
        """Whether any replica still stores a key whose value contains the marker, expired or not."""
        key, marker = f"{NAME}:{key}".encode(), marker.encode()
        for host in self.cluster.hosts.values():
            group = host.router.tables[self.database].route_key(key)
            if not isinstance(group, LocalReplica):
                continue
            if group.has_log and any(place.endswith(key) for place, _ in group.machine.context.walk(0)):
                return True
            if group.keyed and any(marker in cell for _, _, cell in group.machine.peek_walk()):
                return True
        return marker.decode() in repr(vars(self.cluster.foreign))


def definition(mode, shards):
    """The words of KEYSPACE CREATE and ALTER for a replication mode."""
    url = " URL simulated://engine" if mode == "engine" else ""
    return f"REPLICATION {mode}{url} SHARDS {shards}"
