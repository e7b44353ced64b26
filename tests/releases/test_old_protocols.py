"""Protocols that were written against the contract of the first release run in the simulator and on nodes."""

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.releases.old_sources import FIRST, ROOT, blocks_of
from tests.support.real_nodes import running_cluster

from comity import replica
from comity.cli.simulate_options import ScenarioOptions
from comity.simulator.campaign import Plan
from comity.simulator.generate import run_case
from comity.simulator.settings import Settings

ABD = Path(__file__).with_name("abd_for_8432aa1.py.txt").read_text()
"""It accepts only blind writes, so it rejects DEL. The suffix keeps formatters from changing the file."""

FREQUENT_SEGMENTS = {"segment_bytes": 4 << 10, "log_bytes": 8 << 10}
"""Makes the host start new journal segments, for which it asks a core for `entries`."""

USES_REMOVED_NAMES = """
from comity.replica import Call


class Older(WriteToAll):
    def __init__(self, context, options, recovered):
        super().__init__(context, options, recovered)
        self.entries, self.end = self.log, 7  # Core gained members with these names later.

    def propose(self, now_ns, request, payload):
        assert self.context.keys_of(payload) is None
        self.effects.call.append(Call(request, "other", payload))
        super().answered(now_ns, request, payload)
        super().propose(now_ns, request, payload)


PROTOCOL = msgspec.structs.replace(PROTOCOL, build=Older)
"""


def written(directory, text):
    (directory / "protocol.py").write_text(text)
    return str(directory / "protocol.py")


def backup(*words):
    command = [sys.executable, "-m", "comity.console.main", "backup", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def older_log():
    return blocks_of(FIRST)["write-your-own-core#0"] + USES_REMOVED_NAMES


def test_effects_call_keeps_what_is_added_and_starts_empty():
    effects, call = replica.Effects(), replica.Call(1, "group", b"payload")
    effects.call.append(call)
    effects.call += [call]
    assert (effects.call, replica.Effects().call) == ([call, call], [])
    assert "call=[Call(" in repr(effects)


def test_core_context_accepts_keys_of():
    context = replica.CoreContext(
        node=1, group="g", members=replica.Members((1,)), stream=None, note=print, keys_of=lambda data: [data]
    )
    assert context.keys_of(b"key") == [b"key"]


def test_read_keys_calls_read():
    reads = []
    replica.Core.read_keys(SimpleNamespace(read=lambda *given: reads.append(given)), 5, 1, [b"key"])
    assert reads == [(5, 1)]


@pytest.mark.slow
def test_abd_that_rejects_del_passes_a_seed_with_faults(tmp_path):
    case = Plan(protocol="abd", source=written(tmp_path, ABD), nodes=3, duration_ms=3000).case(0)
    assert case.faults
    assert any(operation.kind == "delete" for operation in case.operations)
    result = run_case(case)
    assert result.violation is None
    assert result.operations["ok"] > 50


@pytest.mark.parametrize(("write_back", "violation"), [(True, None), (False, "linearizability")])
def test_abd_is_linearizable_only_with_write_back(write_back, violation, tmp_path):
    source = written(tmp_path, ABD.replace("WRITE_BACK = True", f"WRITE_BACK = {write_back}"))
    story = ROOT / "examples" / "protocols" / "cases" / "new-then-old.story"
    plan = ScenarioOptions(schedule=str(story)).apply_to(Plan(protocol="abd", source=source, nodes=0))
    found = run_case(plan.case(0)).violation
    assert (found and found.kind) == violation


def test_abd_replica_that_misses_a_write_is_no_violation(tmp_path):
    story = tmp_path / "lost.story"
    story.write_text(
        "there are 3 nodes\nthe world is steady\n"
        "from 0 ms to 400 ms every Store from node 1 to node 3 is lost\n"
        "at 10 ms client 1 asks node 1: set x new\n"
    )
    plan = Plan(protocol="abd", source=written(tmp_path, ABD), nodes=0)
    assert run_case(ScenarioOptions(schedule=str(story)).apply_to(plan).case(0)).violation is None


@pytest.mark.slow
def test_log_protocol_that_uses_removed_names_passes_without_faults(tmp_path):
    plan = Plan(protocol="write-to-all", source=written(tmp_path, older_log()), nodes=3, duration_ms=4000)
    result = run_case(replace(plan.case(0), settings=Settings(bounds=FREQUENT_SEGMENTS), faults=()))
    assert result.violation is None
    assert result.operations["ok"] > 100


@pytest.mark.processes
@pytest.mark.slow
def test_abd_serves_on_real_nodes_and_takes_over_existing_keys(tmp_path):
    with running_cluster(tmp_path, 3, engine="memory", protocol=written(tmp_path, ABD)) as nodes:
        first, second, third = nodes.all
        nodes.leader()
        assert first.call("SET", "mine:before", "old") == b"OK"
        assert nodes.change("KEYSPACE", "CREATE", "mine", "REPLICATION", "abd") == b"OK"
        assert second.call("SET", "mine:after", "new") == b"OK"
        assert [third.call("GET", key) for key in ("mine:before", "mine:after", "mine:")] == [
            b"old",
            b"new",
            None,
        ]
        assert third.call("KEYS", "mine:") == []
        assert third.call("DEL", "mine:after") == "ERR ABD registers only take blind writes"


@pytest.mark.processes
@pytest.mark.slow
def test_log_protocol_that_uses_removed_names_serves_and_is_backed_up(tmp_path):
    with running_cluster(tmp_path, protocol=written(tmp_path, older_log())) as nodes:
        node = nodes.all[0]
        assert nodes.change("KEYSPACE", "CREATE", "mine", "REPLICATION", "write-to-all") == b"OK"
        assert (node.call("INCR", "mine:n"), node.call("GET", "mine:n")) == (1, b"1")
        place, url = (tmp_path / "backup").as_uri(), f"redis://127.0.0.1:{node.port}"
        try:
            backup("start", place, "--url", url, "--spool", str(tmp_path))
        finally:
            backup("stop", "--url", url)
        assert json.loads(backup("verify", place, "--json"))["keys"]["mine"] == 1
