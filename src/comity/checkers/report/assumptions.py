"""The guesses and limits that a verdict of `comity check` depends on. Every report prints this one list."""

import json
from collections.abc import Collection, Iterator
from typing import Any, Literal, NamedTuple

from comity.checkers.analysis import Analysis
from comity.checkers.datatypes import OPTIONS_BY_TYPE
from comity.checkers.history import Table, thaw
from comity.checkers.inputs.interpreter import GUESSES, Interpreter
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Limits, Status

_MEANINGS = {
    "initial": "a read of nil found no value",
    "wildcard": "a read of nil matches any value, so it cannot reveal a lost write",
    "did-not-happen": "a failed cas observed nothing",
    "compare-failed": "a failed cas found another value",
    "omit": "a cas that failed with an error other than precondition-failed is left out",
    "keep": "a failed cas counts as a comparison, whatever its error",
}
"""What each value of `nil_read`, `failed_cas` and `cas_error` means."""


class Assumption(NamedTuple):
    """One convention or limit of a check. The fields are those of the JSON output."""

    name: str
    value: Any
    source: Literal["given", "guessed", "limit"]
    meaning: str
    option: str | None
    """The option that changes it, or None if only a change to the history does."""

    def __str__(self) -> str:
        change = f" (change with {self.option})" if self.option else ""
        return f"{self.source}: {self.meaning}{change}"


def conventions(
    format_name: str, data_type: str, semantics: Semantics, given: Collection[str], interpreter: Interpreter
) -> Iterator[Assumption]:
    """Yield how a history was read. `given` names the user's options."""
    settings = {
        "format": (format_name, f"the format is {format_name}"),
        "type": (data_type, f"the data type is {data_type}"),
        "initial": (thaw(semantics.initial), _describe_initial(data_type, semantics.initial)),
        "nil_read": (semantics.nil_read, _MEANINGS[semantics.nil_read]),
        "failed_cas": (semantics.failed_cas, _MEANINGS[semantics.failed_cas]),
    }
    if semantics.alternative is not None:
        settings["nil_read"] = ("either", "both meanings of a read of nil give this verdict")
    names = ["format", "type", *OPTIONS_BY_TYPE.get(data_type, ())]
    if cas_error := interpreter.applied_cas_error:
        settings["cas_error"] = (cas_error, _MEANINGS[cas_error])
        names.append("cas_error")
    for name in names:
        value, meaning = settings[name]
        option = "--" + name.replace("_", "-")
        yield Assumption(name, value, "given" if name in given else "guessed", meaning, option)
    if interpreter.order is not None:
        yield Assumption(
            "order", interpreter.order, "given", f"the {interpreter.order} order the events", "--order"
        )
    elif interpreter.has_contradicting_times:
        meaning = "the times contradict the order of the lines, but both give this verdict"
        yield Assumption("order", "either", "guessed", meaning, "--order")
    for name, meaning in GUESSES.items():
        if name in interpreter.guesses:
            yield Assumption(name, True, "guessed", meaning, None)


def _describe_initial(data_type: str, initial: Any) -> str:
    if data_type == "bank" and not isinstance(initial, Table):
        return "the first read defines the balances"
    if data_type == "counter" and initial is None:
        initial = 0
    return f"the initial value is {json.dumps(thaw(initial))}"


def bounds(analysis: Analysis, limits: Limits) -> Iterator[Assumption]:
    """Yield the limits that may have left something unchecked or undecided."""
    is_split = "parts" in analysis.statistics
    if is_split:
        yield Assumption("by_key", True, "limit", "only linearizability was checked, key by key", "--whole")
    if Status.UNKNOWN not in {*analysis.models.values(), *(each.status for each in analysis.verdicts)}:
        return
    if limits.time_ns is not None:
        seconds, scope = limits.time_ns / 1e9, "partition" if is_split else "file"
        yield Assumption("seconds", seconds, "limit", f"{seconds:g} s per {scope}", "--seconds")
    memory_mib = limits.memory_bytes >> 20
    yield Assumption("memory", memory_mib, "limit", f"{memory_mib:,} MiB of memory", "--memory")
    yield Assumption("states", limits.states, "limit", f"{limits.states:,} states per search", "--states")
    if states := analysis.statistics.get("sequential_state_limit"):
        meaning = f"{states:,} states in the search for a sequential order"
        yield Assumption("sequential_states", states, "limit", meaning, "--model sequential")
