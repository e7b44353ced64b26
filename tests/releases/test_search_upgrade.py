"""Search indexes of release 0.2.0 open whole, also on a node that has missed writes and an index."""

import itertools
from functools import partial

import pytest
from tests.releases.old_sources import FORMATS, FOURTH, environment_of
from tests.support.real_nodes import Nodes
from tests.support.waiting import until

from comity.formats.versions import SUPPORTED

pytestmark = pytest.mark.processes
OLD_FORMAT = FORMATS[FOURTH]

FRESH = 20
DEFINITION = ("PREFIX", "1", "doc:", "SCHEMA", "text", "TEXT", "state", "TAG", "number", "NUMERIC")


def executed(node, *command):
    """Return the reply to a command, repeating it while the node refuses it for now, as during a build."""

    def attempt():
        reply = node.call(*command)
        assert not str(reply).startswith(("TRYAGAIN", "CLUSTERDOWN", "LOADING")), reply
        return [reply]

    return until(f"node {node.number} executes {command}", attempt, retry_on=AssertionError)[0]


def status_of(node):
    return until(f"the status of node {node.number}", node.status)


class Documents:
    """Each step adds a document and rewrites an older one, which the old release may have indexed."""

    def __init__(self):
        self.steps = 0

    def write(self, *nodes):
        for node in itertools.islice(itertools.cycle(nodes), FRESH + 5):
            self.put(node, self.steps, "fresh", "the running foxes")
            if self.steps >= FRESH:
                self.put(node, self.steps - FRESH, "stale", "the sleeping dogs")
            self.steps += 1

    def put(self, node, number, state, text):
        command = ("HSET", f"doc:{number}", "number", str(number), "state", state, "text", text)
        until("a write", lambda: isinstance(node.call(*command), int))

    def check(self, node, index):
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
def test_old_and_new_indexes_find_every_write_on_every_node(tmp_path):
    nodes = one, two, three = Nodes(tmp_path, 3).all
    documents, indexes = Documents(), []

    def start_all(environment, number):
        for node in nodes:
            node.environment = environment
            node.start()
        for node in nodes:
            node.ready()
        until(f"format {number}", lambda: all(status_of(node)["format"] == number for node in nodes))

    def is_built(node, index):
        return isinstance(node.call("FT.SEARCH", index, "*", "LIMIT", "0", "0"), list)

    def create_index(*running):
        indexes.append(f"index{len(indexes)}")
        assert executed(running[0], "FT.CREATE", indexes[-1], *DEFINITION) == b"OK"
        for node in running:
            until("the index", partial(is_built, node, indexes[-1]))

    def check():
        for node, index in itertools.product(nodes, indexes):
            documents.check(node, index)
        until("equal replicas", lambda: len({node.call("COMITY.DIGEST")[1] for node in nodes}) == 1)

    try:
        start_all(environment_of(FOURTH), OLD_FORMAT)
        create_index(*nodes)
        documents.write(*nodes)
        three.kill()
        documents.write(one, two)
        create_index(one, two)
        documents.write(one, two)
        assert one.stop() == 0
        two.kill()  # This version replays its WAL.

        start_all({}, SUPPORTED.newest)
        check()
        create_index(*nodes)
        documents.write(*nodes)
        check()
    finally:
        for node in nodes:
            node.kill()
