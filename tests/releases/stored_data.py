"""Finds the fixtures, and checks a running store against a fixture's manifest."""

import copy
import json
import socket
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from functools import partial

import msgspec
import pytest
from tests.releases.old_sources import FIRST, LAST, RELEASES
from tests.support.waiting import until
from tools.fixtures import contents
from tools.fixtures.archive import FIXTURES, manifest_of
from tools.fixtures.cluster import Cluster
from tools.fixtures.connections import TIMEOUT_S, wait_for
from tools.fixtures.contents import format_in_force
from tools.fixtures.program import Program

from comity.chaos.ports import free_ports
from comity.formats.versions import FIRST as FIRST_FORMAT
from comity.formats.versions import FLOOR, SUPPORTED
from comity.node.runtime.messages.scrub import ScrubStatus
from comity.ops.settled import wait_until_settled
from comity.ops.stopwatch import Stopwatch
from comity.server.charters import read_charter_file, read_signing_key_file
from comity.store.old_formats import WITH_SPARED_KEYSPACES

TODAY = Program()
MANIFESTS = {
    f"{path.parent.name}/{path.stem}": manifest_of(path) for path in sorted(FIXTURES.glob("*/*.json"))
}

UNTAGGED_DOCUMENTS = "FT.SEARCH documents @tags:{odd}|ismissing(@tags) NOCONTENT LIMIT 0 20 DIALECT 2"
LARGE_DOCUMENTS = "raft:1-large-json", "raft:2-large-json"


def is_subsumed(name):
    """Whether other fixtures cover this one, so that only `make soak` opens it."""
    if not name.startswith(RELEASES):
        released = {manifest["format"] for each, manifest in MANIFESTS.items() if each.startswith(RELEASES)}
        return MANIFESTS[name]["format"] in released
    # A killed store also has the files of an earlier clean stop, and the rolling upgrade opens stopped nodes.
    is_kept = name.startswith(FIRST) or name == f"{LAST}/embedded-closed"
    return name.endswith(("-stopped", "-closed")) and not is_kept


def is_landmark(name):
    """Whether CI takes this fixture through the long tests too: it has the first format, the last one that is
    raised, or one in which nodes still run.
    """
    return not is_subsumed(name) and not FIRST_FORMAT < MANIFESTS[name]["format"] < FLOOR - 1


def each_fixture(kind, is_in_ci=lambda name: not is_subsumed(name)):
    """Parametrize a test by `fixture`, the path of each fixture of that kind."""
    names = [name for name, manifest in MANIFESTS.items() if manifest["kind"] == kind]
    assert any(map(is_in_ci, names)), f"CI has no fixture of kind {kind}"
    cases = [
        pytest.param(FIXTURES / name, marks=() if is_in_ci(name) else pytest.mark.soak) for name in names
    ]
    return pytest.mark.parametrize("fixture", cases, ids=names)


@contextmanager
def todays_cluster(directory, flags=(), old_peer_ports=(None,)):
    """Today's nodes on free ports, not started yet."""
    with (
        holding(old_peer_ports if len(old_peer_ports) > 1 else ()),
        Cluster(TODAY, directory, free_ports(2 * len(old_peer_ports)), flags) as cluster,
    ):
        yield cluster


@contextmanager
def holding(old_peer_ports):
    """Nodes also dial the addresses stored in their data. Bind those ports without listening, so that such a
    connection is refused instead of reaching another program.
    """
    with ExitStack() as stack:
        for port in old_peer_ports:
            holder = stack.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Parallel tests share the port.
            wait_for(f"no other program listens on port {port}", lambda: _bind(holder, port))  # noqa: B023
        yield


def _bind(holder, port):
    try:
        holder.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


def assert_newest_format(nodes):
    wait_for("the newest format", lambda: {*map(format_in_force, nodes)} == {SUPPORTED.newest})


def assert_replicas_agree(nodes):
    """The replicas of every group have the same keys, whichever of them answers a client."""

    def agree():
        digests = defaultdict(set)
        for node in nodes:
            for group in json.loads(node.require("COMITY.STATUS"))["groups"]:
                if digest := node.require("COMITY.DIGEST", group)[1]:
                    digests[group].add(digest)
        differing = [group for group, found in digests.items() if len(found) > 1]
        assert "default" in digests
        assert not differing, f"the replicas of {differing} differ"
        return True

    until("equal replicas", agree, retry_on=AssertionError, pause_s=0.3)


def assert_has_acknowledged_writes(nodes, manifest):
    """Every node of a fixture of the kind `lagging` has all that was acknowledged, and each transaction whole
    or not at all. Returns the contents.
    """
    expected = copy.deepcopy(manifest["contents"])
    assert_newest_format(nodes)
    for keys, acknowledged in manifest["transactions"].items():
        values = nodes[-1].require("MGET", *keys.split())
        assert {*values} in ({str(acknowledged)}, {str(acknowledged + 1)}), (keys, acknowledged, values)
        expected["keys"] |= {key: {"GET {key}": values[0]} for key in keys.split()}
    for key, replies in manifest["long_values"].items():
        for node in nodes:  # Each Raft replica reads its own copy.
            _assert_equal(contents.read_state(node, replies), replies)
        assert nodes[0].call("DEL", key) == 1  # It would make each digest take seconds.
    assert_contents(nodes, expected)
    return expected


def assert_work_ends(nodes, manifest, expected):
    """The migrations of such a fixture end and lose nothing, and its replicas agree."""
    wait_until_settled(partial(contents.statuses, nodes), TIMEOUT_S, Stopwatch().elapsed_s)
    for name, migration in manifest["migrations"].items():
        found = contents.keyspace_info(nodes[-1], name)
        assert (len(found["shards"]), found.get("move")) == (migration["shards"], None), found
    assert_replicas_agree(nodes)
    assert_contents(nodes[-1:], expected)


def assert_scrub_is_clean(nodes):
    """Scrub a cluster, and check that all replicas agree and no file is damaged."""

    def statuses():
        return [
            msgspec.json.decode(node.require("COMITY.SCRUB", "STATUS"), type=ScrubStatus) for node in nodes
        ]

    def has_agreed():
        found = statuses()
        verdicts = [shard.verdict for status in found for shard in status.shards]
        assert not any(status.damage for status in found), found
        assert not any(verdict and verdict.differing for verdict in verdicts), found
        is_over = all(status.shards and status.verified_ms and not status.is_running for status in found)
        is_complete = all(verdict and verdict.outcome == "agreed" for verdict in verdicts)
        if is_over and not is_complete:  # A replica was late, or has rejoined its chain since the comparison.
            start()
        return is_over and is_complete

    def start():
        for node in nodes:
            node.require("COMITY.SCRUB", "START")

    start()
    until("all replicas agree", has_agreed, 2 * TIMEOUT_S)


def assert_contents(nodes, expected, *, by_digest=False):
    """Every node reports exactly the expected keyspaces, keys, values and expiry times.

    With `by_digest`, only the first node reads the values, and all replicas must have the same digests.
    """
    if by_digest:
        assert_replicas_agree(nodes)
    for node in nodes:
        _assert_eventually(contents.describe_keyspaces, [node], expected["keyspaces"])
    for node in nodes[:1] if by_digest else nodes:
        _assert_eventually(contents.read_keys, [node, expected["keys"]], expected["keys"])
    _assert_eventually(contents.list_keys, [nodes, expected["keyspaces"]], sorted(expected["keys"]))
    with _without_omitted_documents(nodes[0], expected):
        _assert_equal(contents.read_state(nodes[0], expected["state"]), expected["state"])


@contextmanager
def _without_omitted_documents(node, expected):
    """Check that a search finds the large documents that the recording release left out. Then take them
    away for a while, so that all recorded results and scores can be compared exactly.
    """
    recorded = expected["state"].get(UNTAGGED_DOCUMENTS)
    large = [key for key in LARGE_DOCUMENTS if key in expected["keys"]]
    omitted = {key: node.require("JSON.GET", key) for key in large if recorded and key not in recorded}
    for key in omitted:
        assert key in node.require(*UNTAGGED_DOCUMENTS.split())
        assert node.call("DEL", key) == 1
    yield
    for key, document in omitted.items():
        node.require("JSON.SET", key, "$", document)


def assert_logins(cluster, expected):
    """Every user can log in, and may do, exactly what the manifest says."""
    _assert_equal(contents.try_logins(cluster, expected["logins"]), expected["logins"])


def _assert_eventually(read, arguments, expected):
    """Some keyspaces promise only eventual consistency, so a replica may need a moment."""

    def agrees():
        _assert_equal(read(*arguments), expected)
        return True

    until("the replica has the expected data", agrees, retry_on=AssertionError)


def _assert_equal(found, expected):
    """Name the differences, because pytest explains failed assertions only in test modules."""
    if isinstance(expected, list):
        found, expected = dict.fromkeys(found, "listed"), dict.fromkeys(expected, "listed")
    differences = [
        f"{name!r}: expected {expected.get(name)}, found {found.get(name)}"
        for name in expected | found
        if found.get(name) != expected.get(name)
    ]
    assert not differences, "\n".join(differences[:20])


def change_every_keyspace(node, before):
    """Add, overwrite, increment and delete keys in each keyspace; returns the contents to expect then."""
    after = copy.deepcopy(before)
    keys = after["keys"]
    for keyspace in before["keyspaces"]:
        prefix = "" if keyspace == "default" else f"{keyspace}:"
        for key in (f"{prefix}new", f"{prefix}2-overwritten"):
            assert node.call("SET", key, "today") == "OK"
            keys[key] = {"TYPE {key}": "string", "PEXPIRETIME {key}": -1, "GET {key}": "today"}
        if counter := keys.get(f"{prefix}1-counter"):
            counter["GET {key}"] = str(int(counter["GET {key}"]) + 1)
            assert node.call("INCR", f"{prefix}1-counter") == int(counter["GET {key}"])
        for key in (f"{prefix}2-deleted", f"{prefix}1-<5000 bytes>"):
            if keys.pop(key, None):
                assert node.call("DEL", contents.expand(key)) == 1
    return after


def assert_flushes_spare_old_keyspaces(nodes, expected, stored_format):
    """FLUSHDB and FLUSHALL empty the databases and a new keyspace, but none that predates the marks."""
    if stored_format >= WITH_SPARED_KEYSPACES:
        return
    named = {name for name in expected["keyspaces"] if name != "default" and name[0] != ":"}
    kept = {key: replies for key, replies in expected["keys"].items() if key.partition(":")[0] in named}
    wait_for(
        "a new keyspace", lambda: nodes[0].call("KEYSPACE", "CREATE", "later") == "OK" or _has_later(nodes)
    )
    for flush in ("FLUSHDB", "FLUSHALL"):
        wait_for("the writes", lambda: nodes[0].call("MSET", "plain", "1", "later:key", "1") == "OK")
        wait_for(flush, lambda flush=flush: nodes[0].call(flush) == "OK")
        assert nodes[0].call("EXISTS", "plain", "later:key") == 0
    _assert_eventually(contents.read_keys, (nodes[0], kept), kept)


def _has_later(nodes):
    return "later" in contents.describe_keyspaces(nodes[0])


def write_hash(node, expected):
    """Write a type that formats 1 and 2 do not have, and add it to the expected contents."""
    assert node.call("HSET", "new-hash", "field", "value") == 1
    expected["keys"]["new-hash"] = {"PEXPIRETIME {key}": -1, "HGETALL {key}": [["field", "value"]]}


def raise_byzantine_format(nodes, directory, expected):
    """Amend the stored charter to the newest format, and use an option that the original format lacks.

    `comity charter upgrade` would dial the addresses in the charter, which these nodes no longer have.
    """
    last = read_charter_file(directory / "byzantine.charter")[-1]
    if last.format < SUPPORTED.newest:
        following = msgspec.structs.replace(last.in_format(SUPPORTED.newest), version=last.version + 1)
        amendment = msgspec.json.encode(following.signed(read_signing_key_file(directory / "operator.key")))

        def is_active():
            nodes[0].call("COMITY.CHARTER", "byzantine", amendment.decode())
            return json.loads(nodes[0].require("COMITY.CHARTER", "byzantine"))["format"] == SUPPORTED.newest

        wait_for("the charter's format is raised", is_active)
    assert nodes[1].call("SET", "byzantine:new", "raised", "IFEQ", "today") == "OK"
    expected["keys"]["byzantine:new"]["GET {key}"] = "raised"
