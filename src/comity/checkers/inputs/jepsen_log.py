r"""The text logs of Jepsen and Maelstrom, in which events stand among other lines.

INFO  jepsen.util - 3\t:invoke\t:write\t4                                             until 2016
INFO [2024-05-01 10:00:01,456] jepsen worker 3 - jepsen.util 3\t:invoke\t:write\t4    the console
2024-05-01 10:00:01,456{GMT}\tINFO\t[jepsen worker 3] jepsen.util: 3\t:invoke\t...    jepsen.log
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, BinaryIO

from comity.checkers.errors import HistoryError
from comity.checkers.history import NEMESIS, EventType, Process
from comity.checkers.inputs.edn import read_value
from comity.checkers.inputs.interpreter import Fields, Records
from comity.checkers.inputs.lines import Format, text_lines
from comity.checkers.semantics import Semantics

_PREFIX = r".{0,500}?jepsen\.\S{1,200}\s+(?:-\s+)?"
"""Matches what precedes an event on a log line, up to and including the logger's name."""
_EVENT = re.compile(
    rf"(?:{_PREFIX})?(\d{{1,100}}|:?nemesis)\s+:(invoke|ok|fail|info)\s+:(\S+)\s*(.*)", re.DOTALL
)
_LOG_LINE = re.compile(r".*?(?:INFO|WARN|ERROR|DEBUG)\b|.*\bjepsen\.|\s*at |\s*Caused by|\s*\Z", re.DOTALL)
"""Matches a line that is expected between events: a log message, a stack trace or a blank."""
_LEVEL, _TIME = "(?:TRACE|DEBUG|INFO|WARN|ERROR)", r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d\S{0,20}"
_DATED_LINE = re.compile(rf"{_LEVEL} +\[{_TIME}\]|{_TIME}\s+{_LEVEL}\b")
_DAMAGED_EVENT = re.compile(rf"(?:{_PREFIX})?(?:\d+\s+|\S+\t):(?:invoke|ok|fail|info)\b")
"""Matches the start of an event; a line that matches this but not `_EVENT` is corrupt."""
_COLOUR = re.compile(r"\x1b\[[\d;]*m")


def _event_fields(stream: BinaryIO) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield the line number and (process, type, f, rest of the line) of each event."""
    is_dated = has_events = False
    for number, text in text_lines(stream):
        line = (_COLOUR.sub("", text) if "\x1b" in text else text).rstrip()
        is_dated = is_dated or _DATED_LINE.match(line) is not None
        if found := _EVENT.match(line):
            has_events = True
            yield number, found.groups()
            continue
        if is_dated or (not has_events and not _LOG_LINE.match(line)):
            # Any text can precede the log or continue a message: a build's output, a stack trace, a result.
            is_damaged = _DAMAGED_EVENT.match(line) is not None
        else:
            is_damaged = not _LOG_LINE.match(line) or re.search(r":(invoke|ok|fail)\s+:", line) is not None
        if is_damaged:
            raise HistoryError(f"not a Jepsen log line: {line.strip()[:60]!r}", "", number)
    if is_dated and not has_events:
        raise HistoryError("the Jepsen log has no operations; check the run's history.edn instead")


def _parse_value(text: str) -> tuple[Any, str | None]:
    """Return the value in the last fields of an event, and the text of the error that follows it, if any."""
    try:
        return read_value(text or "nil"), None
    except HistoryError:
        if "\t" not in text:
            raise
        value, _, error = text.partition("\t")
        return read_value(value), error


def _parse(stream: BinaryIO) -> Records:
    value_of = lru_cache(maxsize=1024)(_parse_value)
    for number, (name, kind, f, text) in _event_fields(stream):
        process: Process = NEMESIS if name.endswith("nemesis") else int(name)
        fields = Fields(EventType(kind), process, f)
        # After :info, and usually after :fail, the last field is an error reason and not a value.
        if kind == "fail":
            try:
                fields.error = value_of(text)[1]
            except HistoryError:
                fields.error = text
        elif process != NEMESIS and kind != "info":
            try:
                fields.value = value_of(text)[0]
            except HistoryError as error:
                raise error.at("", number) from None
        yield number, fields


def _recognises(head: bytes) -> bool:
    # The setup of a test can fill the whole head, so any dated line of Jepsen's or Maelstrom's counts.
    return any(
        _EVENT.match(line) or (_DATED_LINE.match(line) and re.search("jepsen|maelstrom", line))
        for line in _COLOUR.sub("", head.decode("utf-8", "replace")).split("\n")
    )


JEPSEN_LOG = Format(
    name="jepsen-log",
    summary="Jepsen's and Maelstrom's text log; a cas that fails without an error found another value",
    recognises=_recognises,
    parse=_parse,
    semantics=Semantics(failed_cas="compare-failed"),
    cas_error="omit",
    reuse=True,
)
