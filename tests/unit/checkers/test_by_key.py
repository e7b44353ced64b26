"""Checking a history key by key on disk gives the same verdicts and explanations as checking in memory."""

import json
import random
import tracemalloc
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from benchmarks import histories
from tests.support.alone import alone
from tests.support.checkers.operation_generators import draw_cas_register, draw_kv, draw_register
from tests.unit.checkers.brute_force import key_value, register
from tests.unit.checkers.collection_histories import OBJECTS, concurrent_history
from tests.unit.checkers.random_histories import random_history

from comity.checkers import Analysis, Limits, Status, analyse, by_key, inputs, open_history, write_history
from comity.checkers.by_key import ByKey, parts, spill
from comity.checkers.linearizability import decision
from comity.cli.main import main

LIMITS = Limits(clock_ns=lambda: 0)


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a history path, with size limits lowered so that a small history has many batches and parts."""
    monkeypatch.setattr(inputs, "SNIFF_BYTES", 100)
    monkeypatch.setattr(inputs, "BATCH_BYTES", 1_000)
    monkeypatch.setattr(by_key, "PART_BYTES", 20_000)
    return tmp_path / "history.jsonl"


def check_by_key(file: Path, data_type: str = "register", limits: Limits = LIMITS) -> Analysis:
    with inputs.stream_history(file) as (reading, batches):
        return ByKey(data_type, reading.semantics, None, limits).run(batches)


def assert_matches_in_memory(file: Path, data_type: str = "register", limits: Limits = LIMITS) -> Analysis:
    whole = analyse(open_history(file).history, data_type, models=["linearizable"], limits=limits)
    found = check_by_key(file, data_type, limits)
    ignored = {"staleness": None, "statistics": None}
    assert found.to_json() | ignored == whole.to_json() | ignored
    assert found.verdicts == whole.verdicts
    assert whole.statistics.items() <= found.statistics.items()
    return found


def write(file: Path, operations: Iterable[tuple[str, Any, Any]]) -> None:
    """Write a sequential history of (f, key, value) operations to `file`."""
    events = (
        {"process": 0, "type": kind, "f": f, "key": key, "value": value}
        for f, key, value in operations
        for kind in ("invoke", "ok")
    )
    file.write_text("\n".join(map(json.dumps, events)))


def check(capsys: pytest.CaptureFixture[str], *args: object) -> tuple[object, str]:
    with pytest.raises(SystemExit) as ended:
        main(["check", *map(str, args)])
    return ended.value.code, "".join(capsys.readouterr())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data_type", "specification", "draw"),
    [
        ("register", register, draw_register),
        ("cas-register", register, draw_cas_register),
        ("kv", key_value, draw_kv),
    ],
)
def test_random_histories_match_in_memory_check(
    file: Path, data_type: str, specification: Any, draw: Any
) -> None:
    def corrupt(rng: random.Random, *arguments: Any) -> Any:
        return arguments[-1] if isinstance(arguments[-1], tuple) else rng.choice([None, 1, "a"])

    seen = set()
    for seed in range(60):
        write_history(random_history(random.Random(seed), specification, None, draw, corrupt, 60, 5, 6), file)
        seen.add(assert_matches_in_memory(file, data_type).status)
    assert seen == {Status.VALID, Status.VIOLATION}


@pytest.mark.parametrize("name", OBJECTS)
def test_collection_histories_match_in_memory_check(file: Path, name: str) -> None:
    data_type, history = concurrent_history(name, "by key", 30, 3, 0.1)
    write_history(history, file)
    assert_matches_in_memory(file, data_type)


def test_hard_keys_get_a_larger_state_budget_each_round(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decision, "FIRST_ROUND_STATES", 1)
    nothing: Any = None
    write_history(
        random_history(random.Random(1), register, None, draw_cas_register, nothing, 400, 20, 4, 0, 0.05),
        file,
    )
    assert (
        assert_matches_in_memory(file, "cas-register", Limits(clock_ns=lambda: 0, states=2)).status
        is Status.UNKNOWN
    )
    assert assert_matches_in_memory(file, "cas-register").status is Status.VALID


def test_equal_keys_are_grouped_and_hash_collisions_are_separated(file: Path) -> None:
    write(file, [("write", 1, 5), ("read", 1.0, 5), *(("write", k, n) for n in range(50) for k in (-1, -2))])
    found = assert_matches_in_memory(file, limits=Limits(clock_ns=lambda: 0, memory_bytes=120_000))
    assert (found.status, found.keys) == (Status.VALID, 3)


def test_keys_embedded_in_values_are_extracted(file: Path) -> None:
    write(file, [(f, None, [key, key]) for key in range(20) for f in ("write", "read")])
    assert assert_matches_in_memory(file).keys == 20


def test_empty_history_is_untested(file: Path) -> None:
    file.touch()
    assert assert_matches_in_memory(file).status is Status.UNTESTED


def test_report_lists_first_violating_keys_and_counts_all(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(file, [("read", f"k{key}", 1) for key in range(50)])
    every = assert_matches_in_memory(file).verdicts
    monkeypatch.setattr(parts, "MAX_LISTED_KEYS", 5)
    found = check_by_key(file)
    assert (found.verdicts, found.statistics["violated_keys"]) == (every[:5], 50)


@pytest.mark.slow
def test_oversized_key_is_unknown_and_does_not_hide_other_violations(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    large = [("write", "large", number) for number in range(1_499)] + [("read", "large", 1_498)]
    write(file, large)
    code, output = check(capsys, file, "--memory", 1)
    assert code == 3
    assert "splitting it by key" in output
    assert "key 'large' alone has 1,500 operations" in output
    advised = output.partition("pass --memory ")[2].partition(".")[0]
    assert check(capsys, file, "--by-key", "--memory", advised)[0] == 0
    assert check(capsys, file, "--whole", "--memory", 1)[0] == 0
    write(file, [*large, ("read", "small", 1)])
    assert check(capsys, file, "--memory", 1)[0] == 1


TWO_KEYS = [("txn", None, [["w", "a", 1], ["w", "b", 1]])]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("operations", "args", "message"),
    [
        (TWO_KEYS, "", "its operations span keys"),
        (TWO_KEYS, "--type multi-register", "its operations span keys"),
        ([("put", "a", 1)] * 30 + TWO_KEYS, "", "an operation must use one key"),
        ([("write", "a", 1)] * 30 + [("pop", "b", 1)], "", "a register supports read and write"),
        ([("write", None, [1, 1])] * 30 + [("read", None, [1, 1])], "", "[key value] pairs"),
        ([("read", None, [1, None])] * 30 + [("read", None, None)], "", "[key value] pairs"),
        ([], "--model sequential", "only linearizable can be checked key by key"),
        ([], "--html page.html", "--whole"),
        ([], "--address tcp://a:1", "requires --backend dask"),
    ],
)
def test_unsupported_histories_and_options_are_rejected(
    file: Path, capsys: pytest.CaptureFixture[str], operations: Any, args: str, message: str
) -> None:
    write(file, operations)
    code, output = check(capsys, file, "--by-key", *args.split())
    assert code == 2
    assert message in output


def test_full_disk_error_suggests_tmpdir(
    file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write(file, [("write", "a", 1)])
    monkeypatch.setattr("tempfile.TemporaryFile", lambda buffering: Path("/dev/full").open("r+b", buffering))  # noqa: SIM115
    code, output = check(capsys, file, "--by-key")
    assert code == 2
    assert "set TMPDIR" in output


@pytest.mark.slow
@alone
def test_peak_memory_is_far_below_loading_the_whole_history(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spill, "BUCKETS", 32)
    monkeypatch.setattr(inputs, "BATCH_BYTES", 20_000)
    file.write_text("\n".join(map(json.dumps, histories.registers(random.Random(1), 8_000))))
    peaks = []
    for mode in (check_by_key, open_history):
        tracemalloc.start()
        try:
            mode(file)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[0] < peaks[1] / 3


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("depth", "code"), [(100, 1), (101, 2), (900, 2), (100_000, 2)])
def test_value_nesting_limit_is_enforced(
    file: Path, capsys: pytest.CaptureFixture[str], depth: int, code: int
) -> None:
    write(file, [("write", "a", "deep"), ("read", "a", 2)])
    file.write_text(file.read_text().replace('"deep"', '{"a":' * depth + "1" + "}" * depth))
    assert [check(capsys, file, mode)[0] for mode in ("--by-key", "--whole")] == [code, code]
