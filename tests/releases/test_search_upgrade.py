"""Search indexes that either release creates stay complete through an upgrade and a rollback under writes."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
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
    """Each step adds a document and rewrites an older one, which the other release may have indexed."""

    def __init__(self, nodes):
        self.nodes = itertools.cycle(nodes)
        self.steps = 0
        self.between_steps = threading.Lock()
        self.stop = threading.Event()

    def write(self):
        while not self.stop.wait(0.02):
            with self.between_steps:
                self.put(self.steps, "fresh", "the running foxes")
                if self.steps >= FRESH:
                    self.put(self.steps - FRESH, "stale", "the sleeping dogs")
                self.steps += 1

    def put(self, number, state, text):
        command = ("HSET", f"doc:{number}", "number", str(number), "state", state, "text", text)
        until("a write", lambda: isinstance(next(self.nodes).call(*command), int), retry_on=OSError)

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
def test_indexes_of_a_mixed_cluster_find_every_write_through_upgrade_rollback_and_finalize(tmp_path):
    released = environment_of(FOURTH)
    nodes = one, two, three = Nodes(tmp_path, 3).all
    documents, indexes = Documents(nodes), []

    def has_format(number):
        return all(status_of(node)["format"] == number for node in nodes)

    def is_built(node, index):
        return isinstance(node.call("FT.SEARCH", index, "*", "LIMIT", "0", "0"), list)

    def create_index(node):
        indexes.append(f"index{len(indexes)}")
        assert executed(node, "FT.CREATE", indexes[-1], *DEFINITION) == b"OK"
        for each in nodes:
            until("the index", partial(is_built, each, indexes[-1]))

    def check():
        target = documents.steps + 5
        until("more writes", lambda: documents.steps >= target or writer.done())
        assert not writer.done(), writer.result()
        with documents.between_steps:
            for node, index in itertools.product(nodes, indexes):
                documents.check(node, index)
            until("equal replicas", lambda: len({node.call("COMITY.DIGEST")[1] for node in nodes}) == 1)

    def switch(environment, *switched):
        for node in switched:
            if node is two:
                node.kill()  # The other release replays its WAL.
            else:
                assert node.stop() == 0
            node.environment = environment
            node.start().ready()
            assert status_of(node)["newest_format"] == (OLD_FORMAT if environment else SUPPORTED.newest)
            check()

    with ThreadPoolExecutor(1) as pool:
        try:
            for node in nodes:
                node.environment = released
                node.start()
            for node in nodes:
                node.ready()
            until("the old release's format", partial(has_format, OLD_FORMAT))
            writer = pool.submit(documents.write)
            switch({}, one)
            create_index(one)
            create_index(two)
            check()
            switch({}, two, three)
            create_index(three)
            switch(released, *nodes)
            switch({}, *nodes)
            until("the finalization", lambda: one.call("COMITY.FINALIZE") == SUPPORTED.newest)
            until("the newest format", partial(has_format, SUPPORTED.newest))
            create_index(one)
            check()
            documents.stop.set()
            writer.result()
        finally:
            documents.stop.set()
            with documents.between_steps:
                for node in nodes:
                    node.kill()
