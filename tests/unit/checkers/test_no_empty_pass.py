"""A history passes only if it could have failed, and whichever way its file is read."""

import json
import random

import pytest
from tests.unit.checkers.registers.brute_force import holds
from tests.unit.checkers.registers.random_registers import random_history

from comity.checkers import (
    Event,
    EventType,
    History,
    Method,
    PromiseBroken,
    Recording,
    Status,
    UnsuitableHistory,
    analyse,
    check_history,
    freeze,
    open_history,
    read_history,
)
from comity.cli.main import main


@pytest.fixture
def check(tmp_path, capsys):
    def run(lines, *options):
        (tmp_path / "history").write_text("\n".join(lines))
        with pytest.raises(SystemExit) as ended:
            main(["check", str(tmp_path / "history"), "--no-progress", *options])
        return ended.value.code, "".join(capsys.readouterr())

    return run


def serial(*steps):
    """A history of (process, f, argument, result) without overlaps. A string is a nemesis event."""
    events = []
    for step in steps:
        if isinstance(step, str):
            events.append(Event("nemesis", EventType.INFO, step))
            continue
        process, f, value, result = step
        events.append(Event(process, EventType.INVOKE, f, None, freeze(value)))
        events.append(Event(process, EventType.OK, f, None, freeze(result)))
    return History.of(events)


def edn(history):
    return [
        f"{{:process {e.process}, :type :{e.type}, :f :{e.f}, :key {json.dumps(e.key or 'x')}, "
        f":value {'nil' if e.value is None else e.value}}}"
        for e in history.events()
    ]


def timed(events):
    return [
        json.dumps(
            {"process": e.process, "type": e.type, "f": e.f, "key": e.key, "value": e.value, "time": t}
        )
        for t, e in events
    ]


def has_read(history):
    return any(o.f == "read" and o.outcome == "ok" for o in history.operations)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["--whole", "--by-key"])
@pytest.mark.parametrize("seeds", [16, pytest.param(40, marks=pytest.mark.soak)])
def test_nil_read_is_asked_for_exactly_if_its_two_meanings_give_different_verdicts(check, mode, seeds):
    codes = set()
    for seed in range(seeds):
        history = random_history(seed)
        lines, options = edn(history), (mode, "--model", "linearizable")
        strict = 4 if not has_read(history) else 0 if holds(history, "linearizable") else 1
        lenient, _ = check(lines, *options, "--nil-read", "wildcard")
        code, output = check(lines, *options)
        assert code == (2 if (strict == 1) != (lenient == 1) else strict), seed
        assert code != 2 or "--nil-read" in output
        assert check(lines, *options, "--nil-read", "initial")[0] == strict, seed
        codes.add(code)
    assert codes >= {0, 1, 2}


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [16, pytest.param(40, marks=pytest.mark.soak)])
def test_joined_logs_get_the_verdict_of_their_times_or_none(check, seeds):
    codes = set()
    for seed in range(seeds):
        history = random_history(seed)
        processes = history.all_processes()
        random.Random(seed).shuffle(processes)
        events = sorted(enumerate(history.events()), key=lambda each: processes.index(each[1].process))
        lines, model = timed(events), ("--model", "linearizable")
        right = 4 if not has_read(history) else 0 if holds(history, "linearizable") else 1
        by_lines, _ = check(lines, *model, "--order", "lines")
        code, output = check(lines, *model)
        assert code == (right if right == by_lines else 2), seed
        assert code != 2 or "--order" in output
        assert check(lines, *model, "--order", "times")[0] == right, seed
        assert check(lines, *model, "--by-key")[0] in (right, 2), seed
        codes.add(code)
    assert codes >= {0, 1, 2}


def test_library_rejects_the_files_that_the_command_rejects(tmp_path):
    lost, file = serial((0, "write", 1, 1), (1, "read", None, None)), tmp_path / "history"
    file.write_text("\n".join(edn(lost)))
    reading = open_history(file)
    with pytest.raises(UnsuitableHistory, match="--nil-read"):
        analyse(reading.history, "register", semantics=reading.semantics)
    lines = timed(enumerate(lost.events()))
    file.write_text("\n".join(lines[2:] + lines[:2]))
    for function in (analyse, check_history):
        with pytest.raises(UnsuitableHistory, match="--order"):
            function(read_history(file), "register")
        assert function(read_history(file, order="lines"), "register")
        assert function(read_history(file, order="times"), "register").status is Status.VIOLATION


def test_times_that_run_backwards_within_a_process_need_the_order_of_the_lines(check):
    events = serial((0, "write", 1, 1), (0, "read", None, 1)).events()
    lines = timed(zip((5, 4, 3, 2), events, strict=True))
    code, output = check(lines)
    assert (code, "--order lines" in output) == (2, True)
    assert check(lines, "--order", "lines")[0] == 0
    assert check(lines, "--order", "dates")[0] == 2


@pytest.mark.parametrize(
    ("data_type", "update", "read"),
    [
        ("register", ("write", 1, 1), ("read", None, 1)),
        ("cas-register", ("write", 1, 1), ("cas", [1, 2], None)),
        ("kv", ("append", "a", "a"), ("get", None, "a")),
        ("kv", ("SET", "a", "OK"), ("APPEND", "b", 2)),
        ("kv", ("SET", ["a"], "OK"), ("SET", ["b", "NX"], None)),
        ("kv", ("txn", [["w", None, 1]], [["w", None, 1]]), ("txn", [["r", None, None]], [["r", None, 1]])),
        ("counter", ("add", 2, 2), ("add", 3, 5)),
        ("set", ("add", 2, 2), ("add", 2, False)),
        ("queue", ("enqueue", 1, 1), ("dequeue", None, 1)),
        ("stack", ("push", 1, 1), ("pop", None, 1)),
        ("list", ("append", 1, 1), ("pop", None, 1)),
        ("bank", ("transfer", {"from": 0, "to": 1, "amount": 1}, None), ("read", None, {0: 1, 1: 1})),
        *(
            (name, ("txn", [[f, 0, 1]], [[f, 0, 1]]), ("txn", [["r", 0, None]], [["r", 0, seen]]))
            for name, f, seen in [
                ("multi-register", "w", 1),
                ("rw-register", "w", 1),
                ("list-append", "append", [1]),
            ]
        ),
    ],
)
def test_history_is_untested_until_an_operation_observes_something(data_type, update, read):
    blind = analyse(serial((0, *update)), data_type)
    assert (blind.exit_status, set(blind.models.values())) == (4, {Status.UNTESTED})
    assert analyse(serial((0, *update), (0, *read)), data_type).exit_status == 0
    if data_type not in ("rw-register", "list-append"):
        assert check_history(serial((0, *update)), data_type).exit_status == 4
        assert check_history(serial((0, *update), (0, *read)), data_type).valid


@pytest.mark.parametrize(
    ("mark", "reads", "status"),
    [
        ([], [1, 2], Status.UNTESTED),
        ([], [2, 2], Status.VALID),
        ([], [None, None], Status.UNTESTED),
        (["quiesce"], [1, 2], Status.VIOLATION),
        (["quiesce"], [1, 1], Status.VALID),
        (["quiesce"], [None, None], Status.VIOLATION),
        (["quiesce"], [1], Status.UNTESTED),
        (["quiesce"], [], Status.UNTESTED),
    ],
)
def test_eventual_holds_only_if_final_reads_agree_on_a_write(mark, reads, status):
    finals = [(process, "read", None, value) for process, value in enumerate(reads)]
    history = serial((0, "write", 1, 1), (0, "read", None, 1), (1, "write", 2, 2), *mark, *finals)
    assert analyse(history, "register", models=["eventual"]).status is status
    assert analyse(history, "register", models=["eventual"], convergence=False)


def test_reports_say_that_convergence_was_not_tested(check, tmp_path):
    lines = timed(enumerate(serial((0, "write", 1, 1), (0, "read", None, 1)).events()))
    files = ("--html", str(tmp_path / "a.html"), "--svg", str(tmp_path / "a.svg"))
    code, output = check(lines, "--model", "eventual", "--model", "pram", *files)
    assert (code, "quiesce" in output) == (4, True)
    assert "quiesce" in (tmp_path / "a.html").read_text()


def test_recording_rejects_a_misspelt_method_and_a_history_without_a_read():
    recording = Recording()
    with pytest.raises(AttributeError, match="gett"):
        recording.wrap({}, {"gett": Method("read")})
    for _ in range(2):
        with pytest.raises(PromiseBroken, match="nothing was tested"):
            recording.assert_holds("register")
        recording.call("write", "x", 1, lambda: None)
