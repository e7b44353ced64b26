"""`comity scrub` against real nodes."""

import json
from pathlib import Path

import pytest
from tests.support.cli_output import run_in_process
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.stable_leader


def comity(node: NodeProcess, *words: str) -> tuple[int, str]:
    done = run_in_process(*words, "--url", f"redis://127.0.0.1:{node.port}")
    return done.returncode, done.stdout


def test_scrub_shows_in_status_finds_an_idle_large_key_and_notices_a_dead_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        leader = nodes.leader()
        follower = next(node for node in nodes.all if node is not leader)
        leader.call("EVAL", "for i = 1, 2000 do redis.call('HSET', 'idle', i, ARGV[1]) end", "0", "x" * 100)
        assert "scrub: none has finished yet" in comity(leader, "status")[1]
        code, out = comity(follower, "scrub")
        assert (code, out) == (0, "intact: all checksums are correct, and the compared replicas agree\n")
        assert " s ago, no damage found" in comity(leader, "status")[1]

        def large_keys() -> set[str]:
            rows = json.loads(leader.call("COMITY.CLUSTER"))["nodes"]
            return {each["key"] for row in rows for each in row.get("sight", {}).get("keys", ())}

        assert until("a large key", large_keys) == {"idle"}
        follower.kill()
        code, out = comity(leader, "scrub", "--json")
        assert (code, json.loads(out)["unchecked"]) == (3, [follower.number])
