"""`comity scrub` and the scrub's line in `status` and `doctor`, against scripted nodes on a virtual clock."""

import json
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest
import redis
from msgspec.structs import replace

from comity.cli import scrub as command
from comity.cli.main import main
from comity.node.status.problems import find_problems
from comity.node.status.survey import Report, Survey
from comity.observe.integrity import IntegrityFinding, IntegrityStatus
from comity.ops import scrub
from comity.ops.doctor.cluster import check_scrub
from comity.ops.node_status import NodeStatus, NoNodeReachableError

OLD = IntegrityStatus(period_s=86400, age_s=9000, has_result=True, compares=True)
RUNNING, DONE = replace(OLD, is_running=True, percent=40), replace(OLD, age_s=0)
REPAIRED = replace(OLD, repairs=1, last_repair="bad file", evidence="/data/damaged-state-1")
Reports = Mapping[int, IntegrityStatus | None]


def finding(kind: str, subject: str, base: IntegrityStatus = DONE) -> IntegrityStatus:
    return replace(base, findings=(IntegrityFinding(kind, subject, kind),))


def statuses(reports: Reports) -> list[NodeStatus]:
    def status(each: IntegrityStatus) -> dict[str, Any]:
        return {"ready": True, "incarnation": each.repairs, "integrity": msgspec.to_builtins(each)}

    return [NodeStatus(node, f"host{node}:1", each and status(each)) for node, each in reports.items()]


class Script:
    """Stands in for the clock and for the nodes, whose reports depend on the time and on the requests."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.monkeypatch, self.capsys = monkeypatch, capsys
        self.now_s, self.starts = 0.0, 0
        self.error: Exception | None = None

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def execute_command(self, *words: str) -> None:
        assert words == ("COMITY.SCRUB", "START")
        if self.error is not None:
            raise self.error
        self.starts += 1

    def run(self, reports: Callable[[float], Reports], *options: str) -> tuple[object, str]:
        def query(_: object) -> list[NodeStatus]:
            if not any((now := reports(self.now_s)).values()):
                raise NoNodeReachableError("no node is reachable")
            return statuses(now)

        self.monkeypatch.setattr(command, "query_members", query)
        self.monkeypatch.setattr(scrub, "query_addresses", query)
        self.monkeypatch.setattr(scrub, "connect", lambda _: nullcontext(self))
        self.monkeypatch.setattr(scrub, "time", self)
        with pytest.raises(SystemExit) as ended:
            main(["scrub", *options])
        out, err = self.capsys.readouterr()
        return ended.value.code, out or err


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Script:
    return Script(monkeypatch, capsys)


def test_waits_for_the_slowest_node_and_exits_0(script: Script) -> None:
    code, out = script.run(lambda t: {1: DONE if t > 1 else RUNNING, 2: DONE if t > 60 else RUNNING})
    assert (code, script.starts) == (0, 1)
    assert out.startswith("intact: ")
    assert 60 < script.now_s < 61


def test_before_finalize_asks_each_node_and_says_that_nothing_was_compared(script: Script) -> None:
    code, out = script.run(lambda _: dict.fromkeys((1, 2, 3), replace(DONE, compares=False)))
    assert (code, script.starts) == (0, 3)
    assert "comity upgrade finalize" in out


@pytest.mark.parametrize(
    ("second", "options", "code", "text"),
    [
        (None, (), 3, "node 2: was not scrubbed, because it is unreachable"),
        (OLD, (), 3, "node 2: has not finished"),  # Such as with a shard that has no leader.
        (replace(DONE, uncompared=1), (), 3, "node 2: has not finished"),
        (RUNNING, ("--timeout", "1m"), 3, "node 2: has not finished"),
        (finding("incomplete", "keyspace a"), (), 3, "keyspace a: incomplete"),
        (finding("no-majority", "keyspace a"), (), 1, "keyspace a: no-majority"),
        (finding("repair-waits", "node 2"), (), 1, "node 2: repair-waits"),
        (finding("repairing", "node 2"), ("--timeout", "1m"), 1, "node 2: repairing"),
    ],
)
def test_anything_but_a_new_clean_result_is_reported(
    script: Script, second: IntegrityStatus | None, options: tuple[str, ...], code: int, text: str
) -> None:
    ended, out = script.run(lambda _: {1: DONE, 2: second}, *options)
    assert ended == code
    assert text in out
    assert script.now_s < 61


@pytest.mark.parametrize("first_s", [0, 5], ids=["repair under way", "repair after a finding"])
def test_waits_for_a_repair_and_then_scrubs_again(script: Script, first_s: int) -> None:
    def reports(t: float) -> Reports:
        if t < first_s:
            return {1: RUNNING, 2: RUNNING}
        if t < 100:
            return {1: finding("repairing", "node 2"), 2: None}
        if t < 104:  # The node restarts, and no longer announces its repair.
            return {1: DONE, 2: None}
        return {1: DONE, 2: replace(REPAIRED, age_s=0) if script.starts > 1 else REPAIRED}

    code, out = script.run(reports, "--json")
    result = json.loads(out)
    assert (code, script.starts) == (0, 2)
    assert (result["result"], result["repaired"], result["unchecked"]) == ("intact", [2], [])


def test_unreachable_cluster_exits_3_and_denied_request_exits_2(script: Script) -> None:
    assert script.run(lambda _: {1: None})[0] == 3
    script.error = redis.ResponseError("NOPERM this user has no permissions")
    assert script.run(lambda _: {1: OLD})[0] == 2


@pytest.mark.parametrize(
    ("second", "headline", "levels"),
    [
        (DONE, "finished 2 h ago, no damage found", ["ok"]),
        (RUNNING, "finished 2 h ago, no damage found, running (40 %)", ["ok"]),
        (replace(OLD, has_result=False), "none has finished yet", ["ok"]),
        (replace(OLD, age_s=200_000), "finished 2 days ago, no damage found, overdue", ["warning"]),
        (finding("repairing", "node 3"), "finished 2 h ago", ["ok", "warning"]),
        (finding("no-majority", "keyspace a"), "finished 2 h ago", ["ok", "problem"]),
    ],
)
def test_doctor_gives_the_oldest_age_and_the_findings(
    second: IntegrityStatus, headline: str, levels: list[str]
) -> None:
    seen = statuses({1: OLD, 2: second, 3: None})
    assert scrub.ClusterIntegrity.of(seen).headline() == headline
    rest = {"health": "ready", "catalogue": {}}
    survey = Survey(
        [Report(each.node, each.reply and each.reply | rest | {"node": each.node}) for each in seen]
    )
    found = [*check_scrub(seen), *(each for each in find_problems(survey) if each.topic == "scrub")]
    assert [each.level for each in found] == levels
