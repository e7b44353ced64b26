"""One history gets one verdict in every syntax, and each report says what the verdict assumes."""

import json
import random

import pytest
import typer

from comity.checkers.datatypes import DATA_TYPES, TRANSACTION_TYPES
from comity.checkers.inputs import FORMATS
from comity.cli.check import check


def transactions(read, write, new, seen):
    return [
        ("txn", [[write, 0, new]], [[write, 0, new]]),
        ("txn", [[read, 0, None]], [[read, 0, seen]]),
    ]


def candidates(data_type, new, old):
    """Return (f, argument, result) of operations that write the value `new` or observe the value `old`."""
    items = list(range(1, (old or 0) + 1))
    register = [("write", new, new), ("read", None, old)]
    cas = ("cas", [old, new], [old, new])
    return {
        "register": register,
        "cas-register": [*register, cas, cas],
        "kv": [("put", new, new), ("get", None, old), cas],
        "multi-register": transactions("read", "write", new, old),
        "rw-register": transactions("r", "w", new, old),
        "list-append": transactions("r", "append", new, items),
        "mutex": [("acquire", None, old), ("release", None, None)],
        "counter": [("add", 1, 1), ("read", None, len(items))],
        "set": [("add", new, new), ("read", None, set(items)), ("contains", 1, bool(old))],
        "queue": [("enqueue", new, new), ("dequeue", None, old)],
        "stack": [("push", new, new), ("pop", None, old)],
        "list": [("append", new, new), ("read", None, items)],
        "bank": [
            ("transfer", {"from": 0, "to": 1, "amount": 1}, None),
            ("read", None, {0: 9 - len(items), 1: len(items)}),
        ],
        "unique-ids": [("generate", None, len(items))],
        "kafka": [("send", [0, new], len(items)), ("poll", None, {0: [[0, old]]})],
    }[data_type]


def generate(data_type, rng):
    """Return the events of a short history, which may leave out `process`, and `f` if that is txn."""
    has_process, has_f = rng.random() < 0.75, rng.random() < 0.5
    events, pending = [], {}
    for new in range(1, rng.randint(3, 6)):
        process = rng.randrange(2) if has_process else None
        if process in pending:
            events.append(pending.pop(process))
        f, argument, result = rng.choice(candidates(data_type, new, rng.choice([None, 0, new - 1])))
        common = {"process": process} if has_process else {}
        if has_f or f != "txn":
            common["f"] = f
        events.append({**common, "type": "invoke", "value": argument})
        kind = rng.choices(["ok", "info", "fail"], [6, 1, 12 if f == "cas" else 1])[0]
        pending[process] = {**common, "type": kind, "value": result if kind == "ok" else argument}
        if kind == "fail" and rng.random() < 0.7:
            pending[process]["error"] = rng.choice(["closed", ["precondition-failed", 1]])
    return [*events, *pending.values()]


def edn(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{edn(key)} {edn(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | set):
        return ("[%s]" if isinstance(value, list) else "#{%s}") % " ".join(map(edn, value))
    return f":{value}" if isinstance(value, str) else json.dumps(value).replace("null", "nil")


def with_colons(value):
    if isinstance(value, dict):
        return {with_colons(key): with_colons(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(with_colons, value))
    return f":{value}" if isinstance(value, str) else value


def log_line(event):
    columns = [event["process"], event["type"], event.get("f", "txn"), event["value"]]
    if "error" in event:
        columns.append(event["error"])
    return "INFO  jepsen.util - " + "\t".join(map(edn, columns))


def spellings(events):
    """Yield (format, text) for each way to write the events."""
    namespaced = [{f"jepsen/{name}": value for name, value in event.items()} for event in events]
    for name in FORMATS:
        if name == "json-lines":
            yield name, "\n".join(json.dumps(event, default=sorted) for event in events)
        elif name == "json-array":
            for each in (events, with_colons(events), namespaced):
                yield name, json.dumps(each, default=sorted)
        elif name != "jepsen-log":
            yield name, edn(namespaced if name == "jepsen-edn" else events)
        elif "process" in events[0]:
            yield name, "\n".join(map(log_line, events))


@pytest.fixture
def run(tmp_path, capsys):
    def run(text, as_json=True, **options):
        (tmp_path / "history").write_text(text)
        with pytest.raises(typer.Exit):
            check([tmp_path / "history"], as_json=as_json, progress=False, **options)
        (tmp_path / "history").unlink()
        output = capsys.readouterr().out
        return json.loads(output) if as_json else output

    return run


def choices(data_type):
    return {
        "initial": ["null", '{"0": 9, "1": 0}' if data_type == "bank" else "0"],
        "nil_read": ["initial", "wildcard"],
        "failed_cas": ["did-not-happen", "compare-failed"],
        "cas_error": ["omit", "keep"],
    }


def assumed(report):
    return {each["name"]: each for each in report["assumptions"]}


def in_sequence(*operations):
    return [
        {"process": 0, "type": kind, "f": f, "value": value}
        for f, argument, result in operations
        for kind, value in (("invoke", argument), ("ok", result))
    ]


LOST_WRITE = in_sequence(("write", 1, 1), ("read", None, None))


@pytest.mark.slow
@pytest.mark.ci_cases("register", "kv", "set", "list", "kafka")
@pytest.mark.parametrize("data_type", [*DATA_TYPES, *TRANSACTION_TYPES])
def test_generated_history_gets_one_verdict_in_every_syntax(run, data_type):
    statuses = set()
    for seed in range(30):
        rng = random.Random(seed)
        events = generate(data_type, rng)
        options = {name: rng.choice(values) for name, values in choices(data_type).items()}
        expected = run(edn(events), data_type=data_type, **options)
        statuses.add(expected["status"])
        for name, text in spellings(events):
            report = run(text, data_type=data_type, format_name=name, **options)
            for field in ("error", "status", "models", "anomalies"):
                assert report.get(field) == expected.get(field), (seed, name, options, text)
        for name, values in choices(data_type).items():
            [other] = set(values) - {options[name]}
            if (
                run(edn(events), data_type=data_type, **options | {name: other})["models"]
                != expected["models"]
            ):
                assert name in assumed(expected), "the report omits an option that changes the verdict"
    assert statuses >= {"valid", "violation"}


def test_format_that_hides_a_lost_write_must_be_named_and_is_in_every_report(run, tmp_path):
    html, svg = tmp_path / "report.html", tmp_path / "timeline.svg"
    lost = edn(LOST_WRITE + in_sequence(("read", None, 1)))
    assert "--nil-read" in run(lost)["error"]
    text = run(lost, as_json=False, format_name="knossos", html=html, svg=svg)
    for report in (text, html.read_text(), svg.read_text()):
        assert "a read of nil matches any value" in report
        assert "--nil-read" in report
    named, given = run(lost, format_name="knossos"), run(lost, nil_read="initial")
    assert (named["status"], assumed(named)["nil_read"]["source"]) == ("valid", "guessed")
    assert (given["status"], assumed(given)["nil_read"]["source"]) == ("violation", "given")
    assert list(assumed(named)) == ["format", "type", "initial", "nil_read"]


@pytest.mark.parametrize("by_key", [False, True])
def test_guesses_about_events_are_reported(run, by_key):
    events = [
        {"type": "ok", "f": "read", "value": ["x", 0]},
        {"type": "invoke", "f": "cas", "value": ["x", [0, 1]]},
        {"type": "fail", "f": "cas", "error": "closed"},
    ]
    report = run(edn(events), by_key=by_key, failed_cas="compare-failed", cas_error="omit")
    assert report["status"] == "valid"
    assert assumed(report).keys() >= {"missing_process", "missing_invoke", "keys_in_values", "cas_error"}
    assert ("by_key" in assumed(report)) == by_key
    assert run(edn(events), by_key=by_key)["operations"] == 2


def test_overlapping_events_without_process_are_rejected_unless_their_format_is_named(run):
    events = [{"type": "invoke", "f": "read"}] * 2
    assert "has no :process" in run(json.dumps(events))["error"]
    assert "has no :process" in run(edn(events))["error"]
    assert run(edn(events), format_name="knossos")["operations"] == 2


def test_initial_values_match_numeric_keys_by_their_text(run):
    events = in_sequence(("txn", [["read", 0, None]], [["read", 0, 7]]))
    assert run(edn(events), initial='{"0": 7}')["status"] == "valid"


def test_undecided_model_is_reported_with_the_limits(run):
    adds = [
        {"process": n, "type": kind, "f": "add", "value": 2 << n}
        for n in range(12)
        for kind in ("invoke", "ok")
    ]
    text = edn(adds + in_sequence(("read", None, 1)))
    report = run(text)
    assert report["models"]["sequential"] == "unknown"
    assert assumed(report)["sequential_states"]["option"] == "--model sequential"
    limits = assumed(run(text, model=["sequential"], states=5, seconds=9, memory=8))
    assert [limits[name]["value"] for name in ("states", "seconds", "memory")] == [5, 9, 8]
    assert "sequential_states" not in limits


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (22, "violation"),
        ("PRECONDITION_FAILED", "violation"),
        ("PreconditionFailed", "violation"),
        (122, "valid"),
    ],
)
def test_failed_comparison_is_checked_in_each_spelling_of_its_error(run, error, status):
    events = in_sequence(("write", 1, 1), ("read", None, 1), ("cas", [1, 2], [1, 2]))
    events[-1] |= {"type": "fail", "error": error}
    for name, text in spellings(events):
        assert (
            run(text, format_name=name, failed_cas="compare-failed", cas_error="omit")["status"] == status
        ), name


@pytest.mark.parametrize("given", [None, "omit", "keep"])
def test_cas_with_another_error_is_omitted_by_default_only_in_logs(run, given):
    events = in_sequence(("write", 1, 1), ("read", None, 1), ("cas", [1, 2], [1, 2]))
    events[-1] |= {"type": "fail", "error": "mismatch"}
    for name, text in spellings(events):
        report = run(text, format_name=name, failed_cas="compare-failed", cas_error=given)
        value = given or ("omit" if name == "jepsen-log" else "keep")
        assert report["status"] == ("valid" if value == "omit" else "violation"), name
        expected = {"value": value, "source": "given" if given else "guessed", "option": "--cas-error"}
        assert assumed(report)["cas_error"].items() >= expected.items()


def test_unknown_cas_error_convention_is_rejected(run):
    assert "--cas-error must be omit or keep" in run(edn(LOST_WRITE), cas_error="drop")["error"]


def test_json_without_process_prints_its_guess(run):
    for text in (json.dumps(LOST_WRITE), "\n".join(map(json.dumps, LOST_WRITE))):
        report = run(text.replace("process", "client"), as_json=False)
        assert "guessed: each operation without a process is its own session" in report


@pytest.mark.parametrize("error", ["1e999", '{"code": [-1e999]}'])
def test_json_error_may_hold_a_number_out_of_range(run, error):
    for name, text in spellings([event | {"error": 777} for event in LOST_WRITE]):
        if name.startswith("json"):
            assert run(text.replace("777", error))["status"] == "violation"
