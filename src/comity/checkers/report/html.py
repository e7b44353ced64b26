"""Renders an analysis as a self-contained HTML page that loads no resources and escapes all values."""

import json
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from comity.checkers import transactions
from comity.checkers.analysis import Analysis
from comity.checkers.datatypes import TRANSACTION_TYPES
from comity.checkers.history import History, Operation, Outcome, Table, canonical, thaw
from comity.checkers.models import SINGLE_OBJECT_MODELS, TRANSACTIONAL_MODELS, weaker_than
from comity.checkers.report.descriptions import ANOMALY_MEANINGS, MODEL_MEANINGS, headline
from comity.checkers.verdict import Status, Verdict

MAX_OPERATIONS = 200_000
"""The longest history, in operations, that is drawn in full. For a longer one, the report draws this many
consecutive operations around the first finding, plus every operation that a finding refers to.
"""
MAX_VALUE_CHARACTERS = 120
MAX_ELEMENTS = 24
"""Maximum collection elements printed. A longer list or set shows its first four and its last ones,
which distinguish versions; a longer mapping shows its first ones.
"""
MAX_MICRO_OPERATIONS = 40
MAX_VERDICTS = 30
MAX_WITNESS_OPERATIONS = 5_000
"""Maximum operations highlighted per witness or partial order, counted from the end, where the failure is."""
MAX_CYCLE_EDGES = 40
MAX_FAULTS = 10_000
DATA_PLACEHOLDER: Final = "/*DATA*/"

_OUTCOME_LETTERS: Final = {Outcome.OK: "o", Outcome.FAIL: "f", Outcome.INFO: "i"}
_GENERAL_ANOMALY: Final = {"write-skew": "G2-item", "long-fork": "G-nonadjacent"}
"""Maps a specific anomaly to the class of cycles of which it is a special case."""
_READS: Final = {"r", "read", "get"}


def _asset(name: str) -> str:
    return (files(__package__) / name).read_text(encoding="utf-8")


# Both files share one scope: page.js renders the summary and findings, timeline.js the timeline.
_SCRIPT = _asset("page.js") + _asset("timeline.js")
PAGE = _asset("page.html").replace("/*STYLE*/", _asset("page.css")).replace("/*SCRIPT*/", _SCRIPT)
"""The page template, with its style and script inlined. The script inserts values as text, never as markup.

Drawing a frame does not scan all operations. Those of one process do not overlap, so the script
binary-searches each row for the first visible one, and skips ahead when several share a pixel.
"""


def write_page(
    path: Path, name: str, history: History, analysis: Analysis, assumptions: Sequence[str] = ()
) -> None:
    """Write the HTML report to `path`. Raises `OSError`."""
    path.write_text(page(name, history, analysis, assumptions), encoding="utf-8")


def page(name: str, history: History, analysis: Analysis, assumptions: Sequence[str] = ()) -> str:
    """Return the HTML report. The data is embedded as JSON, escaped so that it cannot open or close a tag."""
    text = json.dumps(page_data(name, history, analysis, assumptions), separators=(",", ":"))
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return PAGE.replace(DATA_PLACEHOLDER, text)


def page_data(
    name: str, history: History, analysis: Analysis, assumptions: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the JSON data for the page's script. Operations are stored by column; see `_columns`."""
    processes = history.all_processes()
    names = [n for n in (*SINGLE_OBJECT_MODELS, *TRANSACTIONAL_MODELS) if n in analysis.models]
    verdicts = _verdicts(analysis)
    shown = _shown_operations(history, verdicts)
    began_ns = _first_timestamp_ns(history)
    return {
        "name": name,
        "type": analysis.data_type,
        "transactions": analysis.data_type in TRANSACTION_TYPES,
        "status": analysis.status.value,
        "headline": headline(analysis),
        "established": analysis.established,
        "assumptions": list(assumptions),
        "strongest": analysis.strongest,
        "seconds": round(analysis.seconds, 4),
        "outcomes": history.outcomes(),
        "models": [
            [n, analysis.models[n].value, _next_weaker(n, names), MODEL_MEANINGS.get(n, "")] for n in names
        ],
        "processes": [str(process) for process in processes],
        "keys": len(history.all_keys()),
        "events": history.event_count,
        "total": len(history),
        "operations": _columns(shown, processes, began_ns, None if len(shown) == len(history) else shown),
        "verdicts": verdicts,
        "more_verdicts": max(0, len(analysis.verdicts) - MAX_VERDICTS),
        "faults": [
            [place, event.f, _microseconds(event.time, began_ns)]
            for place, event in history.faults[:MAX_FAULTS]
        ],
    }


def _next_weaker(model: str, names: Sequence[str]) -> list[str]:
    """Return the models in `names` that `model` implies directly, with no other model of `names` in
    between.
    """
    implied = (weaker_than(model) - {model}) & set(names)
    between = {weaker for other in implied for weaker in weaker_than(other) - {other}}
    return [name for name in names if name in implied - between]


# -- operations


def _shown_operations(history: History, verdicts: Sequence[dict[str, Any]]) -> Sequence[Operation]:
    """Return all operations or, in a long history, a window plus those that the findings name."""
    operations = history.operations
    if len(operations) <= MAX_OPERATIONS:
        return operations
    named = {
        index for verdict in verdicts for part in ("witness", "order", "stuck") for index in verdict[part]
    }
    named |= {index for verdict in verdicts for step in verdict["cycle"] for index in step[:2]}
    middle = verdicts[0]["witness"][-1] if verdicts and verdicts[0]["witness"] else 0
    first = min(max(0, middle - MAX_OPERATIONS // 2), len(operations) - MAX_OPERATIONS)
    named.update(range(first, first + MAX_OPERATIONS))
    return [operations[index] for index in sorted(named)]


def _first_timestamp_ns(history: History) -> int | None:
    """Return the earliest timestamp in nanoseconds, or None if timestamps are missing or are just event
    indices.
    """
    times = [o.invoked_ns for o in history.operations if o.invoked_ns is not None]
    if not times or len(times) < len(history):
        return None
    first, last = min(times), max(times)
    return first if last - first > 100 * history.event_count else None


def _microseconds(time_ns: int | None, began_ns: int | None) -> int:
    """Return the microseconds since `began_ns`, or -1 if either time is unknown."""
    return -1 if time_ns is None or began_ns is None else max(0, (time_ns - began_ns) // 1000)


def _columns(
    operations: Sequence[Operation],
    processes: Sequence[Any],
    began_ns: int | None,
    numbered: Sequence[Operation] | None,
) -> dict[str, Any]:
    """Return the operations as one list per field, in invocation order.

    "row" is the position of the process in `processes`. "f" and "key" index into "names" and "keys"; -1 means
    no key. "asked" is the formatted argument, a list of formatted micro-operations for a transaction, or 0
    for none. "answer" is the formatted result, or 0 if it adds nothing. "outcomes" has one letter per
    operation. "completed" is an event index or -1. "begun" and "ended" are microseconds since `began_ns`, or
    -1; both are absent if `began_ns` is None. "index" is None unless operations were omitted.
    """
    rows = {process: row for row, process in enumerate(processes)}
    names: dict[str, int] = {}
    keys: dict[str, int] = {}
    columns: dict[str, Any] = {
        "index": None if numbered is None else [o.index for o in numbered],
        "row": [rows[o.process] for o in operations],
        "f": [names.setdefault(o.f, len(names)) for o in operations],
        "key": [-1 if o.key is None else keys.setdefault(_quoted_text(o.key), len(keys)) for o in operations],
        "asked": [_argument_text(o) for o in operations],
        "answer": [_result_text(o) for o in operations],
        "outcomes": "".join([_OUTCOME_LETTERS[o.outcome] for o in operations]),
        "invoked": [o.invoked for o in operations],
        "completed": [-1 if o.completed is None else o.completed for o in operations],
    }
    if began_ns is not None:
        columns["begun"] = [_microseconds(o.invoked_ns, began_ns) for o in operations]
        columns["ended"] = [_microseconds(o.completed_ns, began_ns) for o in operations]
    columns["names"] = list(names)
    columns["keys"] = list(keys)
    return columns


def _argument_text(o: Operation) -> Any:
    """Return the operation's entry in the "asked" column (see `_columns`)."""
    if o.f == "txn" and _is_transaction(o.value):
        done = o.result if o.outcome is Outcome.OK and _is_transaction(o.result) else o.value
        steps = [_micro_operation(step, o.outcome) for step in done[:MAX_MICRO_OPERATIONS]]
        return (
            steps
            if len(done) <= MAX_MICRO_OPERATIONS
            else [*steps, f"… {len(done) - MAX_MICRO_OPERATIONS} more"]
        )
    if o.value is None or (o.f in _READS and o.outcome is Outcome.OK):
        return 0  # Some formats repeat the value read in the invocation.
    return _quoted_text(o.value)


def _result_text(o: Operation) -> Any:
    """Return the operation's entry in the "answer" column (see `_columns`)."""
    if o.outcome is not Outcome.OK or (o.f == "txn" and _is_transaction(o.value)):
        return 0
    if o.f in _READS:
        return _quoted_text(o.result)
    return 0 if o.result is None or o.result == o.value else _quoted_text(o.result)


def _is_transaction(value: Any) -> bool:
    return isinstance(value, tuple) and all(isinstance(step, tuple) and len(step) == 3 for step in value)


def _micro_operation(step: tuple[Any, Any, Any], outcome: Outcome) -> str:
    """Format a micro-operation: `r x [1 2]`, `append x 3`, or `r x ?` if the value read is unknown."""
    f, key, value = step
    unknown = value is None and f in _READS and outcome is not Outcome.OK
    return f"{f} {_quoted_text(key)} {'?' if unknown else _quoted_text(value)}"


# -- findings


def _verdicts(analysis: Analysis) -> list[dict[str, Any]]:
    """Return the findings for the page, merging those that several models share."""
    unique: dict[tuple[str, str, str], dict[str, Any]] = {}
    for verdict in _precise_first(analysis.verdicts)[:MAX_VERDICTS]:
        found = _verdict(verdict)
        identity = (found["status"], found["anomaly"], found["explanation"])
        known = unique.setdefault(identity, found)
        known["models"] = list(dict.fromkeys([*known["models"], *found["models"]]))
    return list(unique.values())


def _precise_first(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """Keep the verdicts in order, but move a specific anomaly (write-skew) ahead of its general class
    (G2-item).
    """
    first: dict[str, float] = {}
    for place, verdict in enumerate(verdicts):
        first.setdefault(verdict.anomaly, place)
    places = [
        first.get(_GENERAL_ANOMALY.get(verdict.anomaly, ""), place + 0.5) - 0.5
        for place, verdict in enumerate(verdicts)
    ]
    return [verdicts[place] for place in sorted(range(len(verdicts)), key=places.__getitem__)]


def _verdict(verdict: Verdict) -> dict[str, Any]:
    """Convert a verdict to the JSON data of one finding on the page."""
    broken: Sequence[str] = (verdict.model,)
    if verdict.status is Status.VIOLATION and verdict.model in TRANSACTIONAL_MODELS:
        broken = transactions.breaks(verdict)
    return {
        "status": verdict.status.value,
        "models": list(broken),
        "anomaly": verdict.anomaly,
        "meaning": ANOMALY_MEANINGS.get(verdict.anomaly, ""),
        "key": "" if verdict.key is None else _text(verdict.key),
        "explanation": _shortened(verdict.explanation, 4000),
        "witness": [o.index for o in verdict.witness[-MAX_WITNESS_OPERATIONS:]],
        "witness_operations": len(verdict.witness),
        "order": [o.index for o in verdict.linearization[-MAX_WITNESS_OPERATIONS:]],
        "order_begins": max(0, len(verdict.linearization) - MAX_WITNESS_OPERATIONS) + 1,
        "stuck": [o.index for o in verdict.stuck[-MAX_WITNESS_OPERATIONS:]],
        "cycle": [
            [
                e.source.index,
                e.target.index,
                e.kind,
                "" if e.key is None else _text(e.key),
                _shortened(e.reason, 300),
            ]
            for e in verdict.cycle[:MAX_CYCLE_EDGES]
        ],
        "cycle_steps": len(verdict.cycle),
    }


# -- values


def _text(value: Any) -> str:
    """Format a value as `[1 2 3]`, `{x: 1}` or nil, eliding the middle of a long one."""
    return _shortened(_format_value(value), MAX_VALUE_CHARACTERS)


def _quoted_text(value: Any) -> str:
    """Format a value like `_text`, but quote a string that contains whitespace."""
    spaced = isinstance(value, str) and any(c.isspace() for c in value)
    return _shortened(
        json.dumps(value, ensure_ascii=False) if spaced else _format_value(value), MAX_VALUE_CHARACTERS
    )


def _format_value(value: Any) -> str:
    if value is None:
        return "nil"
    if isinstance(value, str):
        return value or '""'
    if isinstance(value, Table):
        pairs = [f"{_format_element(key)}: {_format_element(item)}" for key, item in value[:MAX_ELEMENTS]]
        if len(value) > MAX_ELEMENTS:
            pairs.append("…")
        return "{" + ", ".join(pairs) + "}"
    if isinstance(value, frozenset):
        return "{" + " ".join(_format_elements(sorted(value, key=canonical))) + "}"
    if isinstance(value, tuple | list):
        return "[" + " ".join(_format_elements(value)) + "]"
    return json.dumps(thaw(value), default=str)


def _format_elements(values: Sequence[Any]) -> list[str]:
    if len(values) <= MAX_ELEMENTS:
        return [_format_element(value) for value in values]
    return (
        [_format_element(v) for v in values[:4]]
        + ["…"]
        + [_format_element(v) for v in values[4 - MAX_ELEMENTS :]]
    )


def _format_element(value: Any) -> str:
    """Format an element of a collection, quoting strings that would otherwise be ambiguous."""
    if isinstance(value, str) and (not value or any(c in " []{}:," or c.isspace() for c in value)):
        return json.dumps(value, ensure_ascii=False)
    return _format_value(value)


def _shortened(text: str, characters: int) -> str:
    if len(text) <= characters:
        return text
    return f"{text[: characters // 2]} … {text[-(characters // 2) :]}"
