"""The EDN history formats of Jepsen, Maelstrom, Knossos, Elle and Porcupine: one map per event."""

import re
from collections.abc import Mapping
from typing import Any, BinaryIO

from comity.checkers.errors import HistoryError
from comity.checkers.history import EventType
from comity.checkers.inputs.edn import EdnReader
from comity.checkers.inputs.interpreter import Fields, Records, plain_names
from comity.checkers.inputs.lines import Format, text_lines
from comity.checkers.semantics import Semantics

_TYPES = {kind.value: kind for kind in EventType}


def _fields_of(form: Any) -> Fields:
    if not isinstance(form, Mapping):
        raise HistoryError(f"an event must be a map, not {str(form)[:60]!r}")
    field = plain_names(form).get
    kind = _TYPES.get(field("type", ""))
    if kind is None:
        raise HistoryError(f"an event's :type must be :invoke, :ok, :fail or :info, not {field('type')!r}")
    process, f, time = field("process"), field("f"), field("time", field("index"))
    if not isinstance(process, int | str | None):
        raise HistoryError(f"a process must be a number or a keyword, not {process!r}")
    return Fields(
        type=kind,
        process=process,
        f=None if f is None else str(f),
        key=field("key"),
        value=field("value"),
        time=time if isinstance(time, int) else None,
        error=field("error"),
    )


def _parse(stream: BinaryIO) -> Records:
    for form in EdnReader().forms(text_lines(stream)):
        try:
            yield form.line, _fields_of(form.value)
        except HistoryError as error:
            raise error.at("", form.line) from None


def first_map(head: bytes) -> str:
    """Return the text of the first event in `head`, or "" if the file does not start with a map."""
    text = re.sub(r"^\s*;.*$", "", head.decode("utf-8", "replace"), flags=re.MULTILINE)
    text = text.lstrip("\ufeff \t\r\n,[(")
    text = re.sub(r"^#[\w.-]+\s*(?=\{)", "", text)
    if not re.match(r"\{\s*:", text):
        return ""
    depth = 0
    for place, character in enumerate(text):
        depth += (character in "{[(") - (character in "}])")
        if not depth:
            return text[: place + 1]
    return text


def _is_edn(head: bytes) -> bool:
    return bool(first_map(head))


def _is_porcupine(head: bytes) -> bool:
    first = first_map(head)
    return (
        re.search(r':key\s+"', first) is not None
        and re.search(r":f\s+:(get|put|append)\b", first) is not None
    )


def _is_elle(head: bytes) -> bool:
    first = first_map(head)
    return re.search(r"\[\s*[\[(]\s*:(r|w|append)\s", first) is not None and ":index" in first


def _is_jepsen(head: bytes) -> bool:
    """Return True if the first event has an :index, which Knossos's histories lack."""
    return ":index" in first_map(head)


PORCUPINE_KV = Format(
    name="porcupine-kv",
    summary="Porcupine's key-value tests: maps with :key; a missing key reads as an empty string",
    recognises=_is_porcupine,
    parse=_parse,
    semantics=Semantics(initial=""),
    reuse=True,
)
ELLE_EDN = Format(
    name="elle-edn",
    summary="Elle's transactions of micro-operations; events may lack :process and :f",
    recognises=_is_elle,
    parse=_parse,
    allows_ambiguity=True,
    reuse=True,
)
JEPSEN_EDN = Format(
    name="jepsen-edn",
    summary="Jepsen's and Maelstrom's history.edn: one map per line, or one vector of maps, with :index",
    recognises=_is_jepsen,
    parse=_parse,
    reuse=True,
)
KNOSSOS_EDN = Format(
    name="knossos-edn",
    summary="Knossos's tests: maps without :index; registers start at 0, and a nil read matches any value",
    recognises=_is_edn,
    parse=_parse,
    allows_ambiguity=True,
    semantics=Semantics(initial=0, nil_read="wildcard", alternative=Semantics()),
    reuse=True,
)
