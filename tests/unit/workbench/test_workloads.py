"""Each workload accepts a correct store and rejects a faulty one, and its checker names the anomaly."""

import json
from collections import defaultdict
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from comity.checkers import NEMESIS, Event, EventType, History, freeze
from comity.replica import SeededRng
from comity.workbench import WORKLOADS, Bounds, Request, Result, Script, Settings, report
from comity.workbench.harness import Harness
from comity.workbench.messages import Body, NodeError, encode_line
from comity.workbench.result import build_result
from comity.workbench.services import SERVICES


class Store:
    """A store that serves every workload correctly, provided that all nodes share one instance."""

    def __init__(self, workload: str, service: str = "lin-kv") -> None:
        self.workload = workload
        self.registers = SERVICES[service](SeededRng(0, "store"))
        self.lists: dict[Any, list[Any]] = defaultdict(list)
        self.committed: dict[str, int] = {}

    def answer(self, node: str, body: Body) -> Body:
        added = self.lists[None]
        match body:
            case _ if self.workload == "lin-kv":
                return self.registers.answer(0, node, body)
            case {"type": "add" | "broadcast" | "generate"}:
                added.append(body.get("delta", body.get("element", body.get("message"))))
                return {"id": len(added)}
            case {"type": "read"}:
                return {"messages": added, "value": sum(added) if "counter" in self.workload else added}
            case {"type": "send", "key": key}:
                self.lists[key].append([3 * len(self.lists[key]), body["msg"]])
                return {"offset": self.lists[key][-1][0]}
            case {"type": "poll", "offsets": offsets}:
                return {
                    "msgs": {
                        k: [each for each in self.lists[k] if each[0] >= offsets[k]][:5] for k in offsets
                    }
                }
            case {"type": "commit_offsets" | "list_committed_offsets"}:
                self.committed |= body.get("offsets", {})
                return {"offsets": self.committed}
            case {"type": "txn"}:
                return {
                    "txn": [[f, key, self.step(f, self.lists[key], value)] for f, key, value in body["txn"]]
                }
        return {"echo": body["echo"]}

    def step(self, f: str, values: list[int], value: int) -> object:
        if f != "r":
            values.append(value)
            return value
        return (values[:] if "list" in self.workload else values[-1]) if values else None


def run_workload(workload: str, answer: Callable[[str, Body], Body | None], **options: Any) -> Result:
    """Run a workload in-process, with `answer` standing in for the node programs."""
    options.setdefault("seconds", 2)
    settings = Settings(**options)
    bench = Harness(settings, WORKLOADS[workload](settings))
    try:
        while not bench.done:
            bench.advance(max(bench.now_ns + 1, bench.deadline_ns))
            for node, inbox in bench.network.inboxes.items():
                for message in map(json.loads, inbox.splitlines()):
                    body = message["body"]
                    if (fields := {} if message["src"] == "c0" else answer(node, body)) is not None:
                        reply = {"type": body["type"] + "_ok", "in_reply_to": body["msg_id"], **fields}
                        bench.on_output(bench.now_ns, node, [encode_line(node, message["src"], reply)])
                inbox.clear()
    except NodeError as error:
        return build_result("test", bench, error, {})
    return build_result("test", bench, None, {})


@pytest.mark.slow_after_first
@pytest.mark.parametrize("workload", WORKLOADS)
def test_correct_store_passes_despite_lost_requests_and_replies(workload: str) -> None:
    store, stream = Store(workload), SeededRng(0, "losses")

    def answer(node: str, body: Body) -> Body | None:
        if stream.chance(0.1):
            return stream.pick([None, {"type": "error", "code": 11}])
        reply = store.answer(node, body)
        return stream.pick([None, {"type": "error", "code": 1000}]) if stream.chance(0.1) else reply

    result = run_workload(workload, answer, timeout_seconds=0.1, seconds=4)
    assert result.valid, result
    assert all(result.history.outcomes().values())


@pytest.mark.slow_after_first
@pytest.mark.parametrize("workload", sorted(WORKLOADS.keys() - {"echo"}))
def test_unreplicated_nodes_fail_with_a_diagram(workload: str, tmp_path: Path) -> None:
    stores = {node: Store(workload) for node in Settings().names}
    result = run_workload(workload, lambda node, body: stores[node].answer(node, body))
    assert (result.status, result.exit_status) == ("violation", 1)
    report.write(result, tmp_path)
    assert "Messages starting at the" in (tmp_path / "report.html").read_text()
    assert (tmp_path / "why.svg").exists()


@pytest.mark.parametrize(
    ("options", "is_cut"),
    [({}, True), ({"faults": ()}, False), ({"nodes": 1}, False), ({"faults": ("pause",)}, False)],
)
def test_nodes_are_partitioned_unless_other_faults_are_chosen(options: dict[str, Any], is_cut: bool) -> None:
    result = run_workload("echo", Store("echo").answer, rate=5, **options)
    assert any(event.f == "partition" for _, event in result.history.faults) == is_cut
    assert (result.options["--faults"] == "partition") == is_cut


def test_run_without_a_read_is_untested(monkeypatch: pytest.MonkeyPatch) -> None:
    def requests(*_: object) -> Script:
        yield Request({"type": "write", "key": 0, "value": 1}, 0, 1)

    monkeypatch.setattr(WORKLOADS["lin-kv"], "requests", requests)
    result = run_workload("lin-kv", Store("lin-kv").answer)
    assert (result.status, result.explanation[:17]) == ("untested", "No read succeeded")


def test_wrong_echo_fails_and_is_escaped_in_report(tmp_path: Path) -> None:
    result = run_workload("echo", lambda *_: {"echo": "<script>"})
    report.write(result, tmp_path)
    page = (tmp_path / "report.html").read_text()
    assert (result.status, "<script>" in page, "&lt;script&gt;" in page) == ("violation", False, True)


@pytest.mark.parametrize("workload", WORKLOADS)
def test_silent_program_or_empty_replies_do_not_pass(workload: str) -> None:
    assert run_workload(workload, lambda *_: None).status == "untested"
    assert " is missing" in run_workload(workload, lambda *_: {}).explanation


@pytest.mark.parametrize(
    ("workload", "fields", "words"),
    [
        ("g-counter", {"value": "3"}, "value: Expected `int`, got `str`"),
        ("echo", {"type": "echo"}, "type must be echo_ok"),
        ("echo", {"type": "error", "code": [11]}, "an integer code"),
        ("echo", {"in_reply_to": 99}, "in_reply_to must be"),
        ("txn-list-append", {"txn": []}, "must repeat the steps"),
    ],
)
def test_malformed_reply_is_shown_with_its_request(workload: str, fields: Body, words: str) -> None:
    explanation = run_workload(workload, lambda *_: fields).explanation
    assert words in explanation
    assert "The request was" in explanation


def test_unresponsive_node_gives_unknown_or_availability_violation() -> None:
    def run(**options: Any) -> str:
        store = Store("g-set")
        return run_workload(
            "g-set", lambda n, body: None if n == "n1" else store.answer(n, body), **options
        ).status

    assert (run(), run(availability=1)) == ("unknown", "violation")


def test_history_limit_stops_clients_and_message_log_is_bounded() -> None:
    result = run_workload(
        "g-set", Store("g-set").answer, bounds=Bounds(history_bytes=9000, journal_bytes=3000)
    )
    assert (result.status, "stopped early" in result.explanation) == ("untested", True)
    assert len(result.messages) < 15 < len(result.history) < 30


@pytest.mark.parametrize(
    ("service", "model", "status"),
    [
        ("lin-kv", "linearizable", "valid"),
        ("seq-kv", "linearizable", "violation"),
        ("seq-kv", "sequential", "valid"),
        ("lww-kv", "sequential", "violation"),
    ],
)
def test_services_provide_exactly_their_named_consistency(service: str, model: str, status: str) -> None:
    assert run_workload("lin-kv", Store("lin-kv", service).answer, model=model, clients=3).status == status


def anomalies(workload: str, scenario: str) -> list[str]:
    """Return the anomalies in a sequential history of `f argument result` steps.

    A result of ? means an unknown outcome, and ! a failure.
    """
    events, process = [], 0
    for step in scenario.split("; "):
        if step == "final":
            events.append(Event(NEMESIS, EventType.INFO, step))
            continue
        f, *words = step.split()
        end = {"?": EventType.INFO, "!": EventType.FAIL}.get(words[1], EventType.OK)
        values = [None if word in "?!-" else json.loads(word) for word in words]
        if workload == "kafka" and f != "send":
            values = [{"k": value} for value in values]
        events += [
            Event(process, kind, f, "k", freeze(value))
            for kind, value in zip((EventType.INVOKE, end), values, strict=True)
        ]
        process += end is EventType.INFO
    return [each.anomaly for each in WORKLOADS[workload](Settings()).judge(History.of(events)).verdicts]


@pytest.mark.parametrize(
    ("workload", "scenario", "found"),
    [
        ("g-set", "add 1 -; read - []; add 2 ?; add 3 ?; final; read - [3,1]", ""),
        ("g-set", "add 1 -; final; read - [1]; read - []", "lost"),
        ("g-set", "add 1 ?; read - [1]; final; read - []", "lost"),
        ("g-set", "add 1 !; read - [1]", "made-up"),
        ("g-set", "read - [1]; add 1 -", "made-up"),
        ("broadcast", "read - [7]", "made-up"),
        ("g-counter", "add 2 -; read - 0; final; read - 2", ""),
        ("g-counter", "add 2 !; final; read - 2", "wrong-sum"),
        ("g-counter", "add 2 ?; final; read - 2; read - 0", "diverged"),
        ("kafka", "send 1 5; send 2 ?; poll 0 []; final; poll 0 [[5,1],[9,2]]; poll 10 []", ""),
        ("kafka", "send 1 0; send 2 0", "shared-offset"),
        ("kafka", "send 1 0; poll 0 [[0,1],[1,1]]", "duplicate"),
        ("kafka", "send 1 !; poll 0 [[0,1]]", "made-up"),
        ("kafka", "send 1 0; send 2 1; poll 0 [[1,2]]", "skipped"),
        ("kafka", "send 1 0; send 2 1; poll 1 [[1,2]]", ""),
        ("kafka", "send 1 0; send 2 1; poll 0 [[1,2],[0,1]]", "poll-out-of-order"),
        ("kafka", "send 1 0; poll 1 [[0,1]]", "poll-out-of-order"),
        ("kafka", "send 1 1; send 2 0", "send-out-of-order"),
        ("kafka", "send 1 0; final; poll 0 []", "lost"),
        ("kafka", "send 1 ?; poll 0 [[0,1]]; final; poll 0 []", "lost"),
        ("kafka", "send 1 0; send 2 1; final; poll 0 [[0,1]]; poll 1 ?", ""),
        ("kafka", "commit_offsets 2 ?; list_committed_offsets - 3", ""),
        ("kafka", "commit_offsets 2 -; list_committed_offsets - 4", "commit-ahead"),
    ],
)
def test_checker_reports_exactly_the_expected_anomaly(workload: str, scenario: str, found: str) -> None:
    assert anomalies(workload, scenario) == found.split()


def test_counter_may_include_any_subset_of_unknown_adds() -> None:
    scenario = "add 1 -; add -5 ?; add 3 ?; add 3 ?; add -1 ?; final; read - "
    passing = {total for total in range(-10, 12) if not anomalies("pn-counter", f"{scenario}{total}")}
    assert passing == {1 + sum(some) for count in range(5) for some in combinations((-5, 3, 3, -1), count)}


def test_control_characters_are_sanitized_and_explanation_appears_in_diagram(tmp_path: Path) -> None:
    result = run_workload("unique-ids", lambda node, body: {"id": "\x9b2J"})
    assert "\ufffd2J" in result.explanation
    report.write(result, tmp_path)
    assert "generated the ID" in (tmp_path / "why.svg").read_text("utf-8")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"faults": ("partition",)}, "--faults"),
        ({"loss": 0.1}, "--loss"),
        ({"latency_ms": 1, "distribution": "uniform"}, "--distribution"),
        ({"clock": "virtual"}, "--clock virtual"),
    ],
)
def test_result_names_what_the_run_left_out(options: dict[str, Any], words: str, tmp_path: Path) -> None:
    plain, changed = (
        run_workload("unique-ids", Store("").answer, seconds=0.2, **each)
        for each in ({"faults": ()}, options)
    )
    assert [words in str(each.to_json()["assumptions"]) for each in (plain, changed)] == [True, False]
    report.write(plain, tmp_path)
    assert words in (tmp_path / "report.html").read_text()
    assert "seed 0" in repr(plain)
