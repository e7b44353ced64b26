"""Histories as other tools write them: dated Jepsen logs, JSON arrays, keywords, and numbers for strings."""

import itertools
import json

import pytest

from comity.checkers import HistoryError, UnsuitableHistory, analyse, open_history

PREFIXES = [
    "INFO [2024-05-01 10:00:01,456] jepsen worker 0 - jepsen.util ",
    "\x1b[32mINFO\x1b[0m [2024-05-01 10:00:01,456] jepsen worker 0 - jepsen.print ",
    "2024-05-01 10:00:01,456{GMT}\tINFO\t[jepsen worker 0] jepsen.util: ",
]
WRITE = ["0\t:invoke\t:write\t1", "0\t:ok\t:write\t1"]


@pytest.fixture
def read(tmp_path):
    def read(text, format_name=None):
        (tmp_path / "history").write_text(text)
        return open_history(tmp_path / "history", format_name)

    return read


def exit_status(reading, data_type=None):
    data_type = data_type or reading.data_type
    return analyse(reading.history, data_type, semantics=reading.semantics, jobs=1).exit_status


def log(lines, prefix=PREFIXES[0]):
    return "".join(f"{prefix}{line}\n" for line in lines)


@pytest.mark.parametrize("prefix", PREFIXES)
def test_dated_log_is_read_among_setup_stack_traces_and_results(read, prefix):
    text = "Compiling 3 files\n" + log(["Setting up"] * 400, prefix) + log(WRITE, prefix)
    text += "java.net.SocketTimeoutException: Read timed out\n\t... 12 common frames omitted\n"
    text += log([":nemesis\t:info\t:start\tnil", "1  :invoke :read  nil", "1\t:ok\t:read\t2\t:slow"], prefix)
    text += "{:valid? false\n :op {:process 1 :type :ok :f :read}}\n\nAnalysis invalid!\n"
    reading = read(text)
    assert [(each.f, each.result) for each in reading.history.operations] == [("write", 1), ("read", 2)]
    assert exit_status(reading) == 1


@pytest.mark.parametrize(
    ("error", "status"), [("", 1), ('\t[:precondition-failed "no"]', 1), ("\t:closed", 0), ("  :closed", 0)]
)
def test_failed_cas_observes_the_register_unless_it_names_another_error(read, error, status):
    lines = [*WRITE, "1\t:invoke\t:cas\t[1 2]", *WRITE, f"1\t:fail\t:cas\t[1 2]{error}", *WRITE]
    reading = read(log([*lines, "0\t:invoke\t:read\tnil", "0\t:ok\t:read\t1"]))
    assert sum(each.f == "write" for each in reading.history.operations) == 3
    assert exit_status(reading) == status


@pytest.mark.parametrize(
    ("lines", "reason"), [(["Setting up"], "no operations"), ([WRITE[0], "0\t:ok"], ":2: not a Jepsen log")]
)
def test_log_without_events_or_with_a_damaged_one_is_rejected(read, lines, reason):
    with pytest.raises(HistoryError, match=reason):
        read(log(lines))


@pytest.mark.slow
def test_json_array_and_keywords_give_the_history_of_json_lines(read):
    events = [
        {"process": 0, "type": kind, "f": "txn", "value": [["append", ":key]", number]]}
        for number in range(1000)
        for kind in ("invoke", "ok")
    ]
    expected = read("\n".join(map(json.dumps, events))).history.operations
    array = keywords = json.dumps(events)
    for name in ("invoke", "ok", "txn", "append"):
        keywords = keywords.replace(f'"{name}"', f'":{name}"')
    assert read(array).history.operations == expected
    assert read(keywords, "json").history.operations == expected
    assert not read("[]").history.operations


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        ("", ":2: unterminated array"),
        (',\n{"process"', ":3: not JSON"),
        (",\n7]", ":3: not an array of events"),
        (',\n{"process": 0}]', ":3: not an event"),
        ("]\n[]", ":3: text follows"),
    ],
)
def test_malformed_json_array_is_rejected_with_its_line(read, ending, reason):
    with pytest.raises(HistoryError, match=reason):
        read('[\n{"process": 0, "type": "invoke", "f": "read"}' + ending)


def kv_history(*operations):
    return "\n".join(
        json.dumps({"process": process, "type": kind, "f": f, "key": "k", "value": value})
        for process, (f, argument, outcome, result) in enumerate(operations)
        for kind, value in (("invoke", argument), (outcome, result))
    )


@pytest.mark.parametrize(
    "operations",
    [
        [("SET", "a", "info", None), ("APPEND", 12, "ok", 3), ("GET", None, "ok", "a12")],
        [("SET", 1.5, "info", None), ("GET", None, "ok", "1.5"), ("APPEND", 0, "ok", 4)],
        [("put", 1.0, "info", None), ("get", None, "ok", 1), ("append", "a", "info", None)],
        [("put", 15, "ok", 15), ("STRLEN", None, "ok", 2), ("APPEND", "a", "ok", 3)],
    ],
)
def test_numbers_in_place_of_strings_are_linearizable(read, operations):
    assert exit_status(read(kv_history(*operations)), "kv") == 0


@pytest.mark.slow
def test_arguments_and_replies_of_any_type_give_a_verdict_or_a_clear_error(read):
    names = ["APPEND", "GET", "SET", "GETSET", "INCRBY", "STRLEN", "EXEC", "txn", "cas", "append"]
    values = [None, 5, [5], {"error": "ERR"}, [["r", "k", 1]]]
    statuses = set()
    for f, argument, result in itertools.product(names, values, values):
        text = kv_history(("SET", "a", "info", None), (f, argument, "ok", result), ("APPEND", 1, "ok", 2))
        try:
            statuses.add(exit_status(read(text), "kv"))
        except UnsuitableHistory:
            statuses.add("rejected")
    assert statuses >= {0, 1, "rejected"}
