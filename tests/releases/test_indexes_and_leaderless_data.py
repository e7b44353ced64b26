"""Search indexes, gossip and quorum data of release 0.2.0 open whole, also on a node that is behind."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

import pytest
from tests.releases.old_sources import FORMATS, FOURTH, environment_of
from tests.support.real_nodes import Nodes
from tests.support.waiting import until
from tools.fixtures import workload
from tools.fixtures.connections import SocketConnection, error_code
from tools.fixtures.contents import format_in_force

from comity.formats.versions import SUPPORTED
from comity.version import ALLOW_ANY_ORDER, TOOL_LIBRARY

pytestmark = pytest.mark.processes

OLD_FORMAT = FORMATS[FOURTH]

FRESH = 20
DEFINITION = ("PREFIX", "1", "doc:", "SCHEMA", "text", "TEXT", "state", "TAG", "number", "NUMERIC")
SIZE = 60
REGISTERS = ("quorum", "siblings")
SHORT_LOG = ("OPTION", "max_message_bytes", "1500", "OPTION", "max_log_bytes", "1500")
"""With this, a node that was down needs a state transfer."""


def connect(node):
    return closing(SocketConnection(node.port))


class Window:
    """Data in which each step adds an element to every collection, and removes the oldest of `SIZE`."""

    def __init__(self):
        self.steps = 0

    def step(self, connection):
        new, old = str(self.steps), str(self.steps - SIZE)
        commands = [f"SADD gossip:set {new}", f"SREM gossip:set {old}", "HINCRBY gossip:hash steps 1"]
        commands += [f"HSET gossip:hash {new} v{new}", f"HDEL gossip:hash {old}", "INCR gossip:steps"]
        commands += [f"ZADD gossip:zset {new} {new}", f"ZREM gossip:zset {old}"]
        assert not any(map(error_code, connection.pipeline([each.split() for each in commands])))
        for keyspace in REGISTERS:
            connection.require("SET", f"{keyspace}:{new}", new)
            connection.require("DEL", f"{keyspace}:{old}")
        self.steps += 1

    @contextmanager
    def writing_at(self, node):
        stop = threading.Event()

        def write():
            with connect(node) as connection:
                while not stop.wait(0.15):
                    self.step(connection)
                self.step(connection)

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                stop.set()
                writer.result()

    def check(self, connection):
        call, live = connection.require, list(map(str, range(self.steps - SIZE, self.steps)))
        assert call("GET", "gossip:steps") == str(self.steps)
        assert set(call("SMEMBERS", "gossip:set")) == set(live)
        assert call("ZRANGE", "gossip:zset", "0", "-1") == live
        fields = call("HGETALL", "gossip:hash")
        expected = {"steps": str(self.steps)} | {each: f"v{each}" for each in live}
        assert dict(zip(fields[::2], fields[1::2], strict=True)) == expected
        assert call("PEXPIRETIME", "gossip:hash") == workload.YEAR_2100_MS
        assert set(call("SMEMBERS", "gossip:idle")) == set(map(str, range(500)))
        # Pipelines then read their keys in parallel: released nodes go by the name, and reject the request.
        call("CLIENT", "SETINFO", "LIB-NAME", TOOL_LIBRARY)
        connection.call(*map(bytes.decode, ALLOW_ANY_ORDER))
        for keyspace in REGISTERS:
            values = connection.pipeline([("GET", f"{keyspace}:{each}") for each in range(self.steps)])
            assert values == [None] * (self.steps - SIZE) + live
        return True


def executed(node, *command):
    """Return the reply to a command, repeating it while the node refuses it for now, as during a build."""

    def attempt():
        reply = node.call(*command)
        assert not str(reply).startswith(("TRYAGAIN", "CLUSTERDOWN", "LOADING")), reply
        return [reply]

    return until(f"node {node.number} executes {command}", attempt, retry_on=AssertionError)[0]


class Documents:
    """Each step adds a document and rewrites an older one, which the old release may have indexed."""

    def __init__(self):
        self.steps, self.indexes = 0, []

    def write(self, *nodes):
        for node in itertools.islice(itertools.cycle(nodes), FRESH + 5):
            self.put(node, self.steps, "fresh", "the running foxes")
            if self.steps >= FRESH:
                self.put(node, self.steps - FRESH, "stale", "the sleeping dogs")
            self.steps += 1

    def put(self, node, number, state, text):
        command = ("HSET", f"doc:{number}", "number", str(number), "state", state, "text", text)
        until("a write", lambda: isinstance(node.call(*command), int))

    def create_index(self, *running):
        def is_built(node):
            return isinstance(node.call("FT.SEARCH", self.indexes[-1], "*", "LIMIT", "0", "0"), list)

        self.indexes.append(f"index{len(self.indexes)}")
        assert executed(running[0], "FT.CREATE", self.indexes[-1], *DEFINITION) == b"OK"
        for node in running:
            until("the index", partial(is_built, node))

    def check(self, nodes):
        for node, index in itertools.product(nodes, self.indexes):
            self._check(node, index)
        until("equal replicas", lambda: len({node.call("COMITY.DIGEST")[1] for node in nodes}) == 1)

    def _check(self, node, index):
        keys = [b"doc:%d" % number for number in range(self.steps)]
        for query, expected in {
            "@number:[0 +inf]": keys,
            "@state:{fresh}": keys[-FRESH:],
            "running": keys[-FRESH:],
            '"sleeping dogs"': keys[:-FRESH],
        }.items():
            found = executed(
                node, "FT.SEARCH", index, query, "NOCONTENT", "SORTBY", "number", "LIMIT", "0", "9999"
            )
            assert found == [len(expected), *expected], (node.number, index, query)


@pytest.mark.slow
def test_indexes_find_every_write_and_replicas_converge_although_a_node_has_missed_writes(tmp_path):
    released = environment_of(FOURTH)
    cluster = Nodes(tmp_path, 3)
    nodes = one, two, three = cluster.all
    window, documents = Window(), Documents()

    def has_all_data(node):
        with connect(node) as connection:
            return window.check(connection)

    def converge():
        for node in nodes:
            until("the data", partial(has_all_data, node), retry_on=AssertionError, pause_s=0.3)

    def miss_writes(node, writer):
        node.kill()
        with connect(writer) as connection:
            for _ in range(8):
                window.step(connection)
            for digit in "0123456789":  # Soon after a transfer, the log has four times its room.
                connection.require("SET", "gossip:padding", digit * 1000)

    def start_all(environment):
        for node in nodes:
            node.environment = environment
            node.start()
        for node in nodes:
            node.ready()

    def have_equal_digests(keyspace):
        return len({node.call("COMITY.DIGEST", keyspace)[1] for node in nodes}) == 1

    try:
        start_all(released)
        with connect(one) as connection:
            until("the old release's format", lambda: format_in_force(connection) == OLD_FORMAT)
            for keyspace in REGISTERS:
                workload.create_keyspaces(connection, [keyspace])
                cluster.settle()
            connection.require("KEYSPACE", "CREATE", "gossip", "REPLICATION", "gossip", *SHORT_LOG)
            cluster.settle()
            connection.require("SADD", "gossip:idle", *map(str, range(500)))
            for _ in range(SIZE):
                window.step(connection)
            connection.require("PEXPIREAT", "gossip:hash", str(workload.YEAR_2100_MS))
        documents.create_index(*nodes)
        documents.write(*nodes)
        converge()
        miss_writes(three, one)
        documents.write(one, two)
        documents.create_index(one, two)
        documents.write(one, two)
        assert one.stop() == 0  # This version opens the flushed records of this node, and the WAL of others.
        two.kill()
        start_all({})
        converge()
        with connect(two) as connection:
            until("the newest format", lambda: format_in_force(connection) == SUPPORTED.newest)
        documents.check(nodes)
        documents.create_index(*nodes)
        documents.write(*nodes)
        documents.check(nodes)
        miss_writes(two, three)
        with window.writing_at(three):
            two.start().ready()
        converge()
        until("equal replicas", lambda: all(map(have_equal_digests, ("gossip", *REGISTERS))), pause_s=0.3)
        assert "gossip.transfer" in two.output()
    finally:
        for node in nodes:
            node.kill()
