"""Clusters of earlier releases that were killed with a follower behind, and with work under way."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.releases.stored_data import (
    MANIFESTS,
    assert_has_acknowledged_writes,
    assert_newest_format,
    assert_scrub_is_clean,
    assert_work_ends,
    change_every_keyspace,
    each_fixture,
    todays_cluster,
)
from tools.fixtures.archive import FIXTURES, unpack
from tools.fixtures.lagging import FOLLOWER, LONG_KEY

from comity.formats.versions import FIRST
from comity.store.commands.two_phase import DECIDE, PREPARE

pytestmark = pytest.mark.slow

LAGGING = [name for name, manifest in MANIFESTS.items() if manifest["kind"] == "lagging"]
BUSY = [name for name in LAGGING if MANIFESTS[name]["migrations"]]
"""A migration waits half a minute for the outcomes of a killed coordinator, so these wait side by side."""


@each_fixture("lagging")
def test_fixture_has_entries_that_the_follower_lacks_and_unfinished_work(fixture, tmp_path):
    manifest = unpack(fixture, tmp_path)
    ahead, behind = (
        b"".join(map(Path.read_bytes, sorted(tmp_path.glob(f"node-{node}/wal/*")))) for node in (1, FOLLOWER)
    )
    last_key = LONG_KEY.encode() if manifest["format"] == FIRST else b"together-0"
    assert last_key in ahead
    assert last_key not in behind
    if manifest["format"] > FIRST:
        assert ahead.count(PREPARE) > ahead.count(DECIDE)
        assert {each["stage"] for each in manifest["migrations"].values()} >= {"copying", "clearing"}


@pytest.mark.processes
@pytest.mark.parametrize("names", [*([name] for name in LAGGING if name not in BUSY), BUSY], ids="+".join)
def test_follower_catches_up_and_unfinished_work_ends(names, tmp_path):
    with ExitStack() as stack:
        opened = []
        for name in names:
            manifest = unpack(FIXTURES / name, tmp_path / name)
            nodes = stack.enter_context(todays_cluster(tmp_path / name, (), manifest["peer_ports"])).start()
            opened.append((nodes, manifest, assert_has_acknowledged_writes(nodes, manifest)))
        for nodes, manifest, expected in opened:
            assert_work_ends(nodes, manifest, expected)
            assert_scrub_is_clean(nodes)
            for keys in map(str.split, manifest["transactions"]):  # No lock is left.
                assert nodes[-1].call("DEL", *keys) == len(keys)
            change_every_keyspace(nodes[-1], expected)


@pytest.mark.processes
def test_follower_that_starts_after_the_others_have_raised_their_data_catches_up(tmp_path):
    manifest = unpack(FIXTURES / "8432aa15" / "lagging", tmp_path)
    with todays_cluster(tmp_path, old_peer_ports=manifest["peer_ports"]) as cluster:
        cluster.own_flags[1] = ["--raise-format"]
        cluster.launch(1)
        cluster.launch(2)
        cluster.wait_until_ready(1, 2)
        assert_newest_format([cluster.connect(1), cluster.connect(2)])
        cluster.own_flags.clear()
        cluster.kill()  # The next start finds entries of format 1 in a log of the newest format.
        nodes = cluster.start()
        assert_work_ends(nodes, manifest, assert_has_acknowledged_writes(nodes, manifest))
