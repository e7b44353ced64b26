"""The text form of a case, one event per line: printed for shrunk cases, and parsed as a fixed schedule."""

import re
from difflib import get_close_matches
from functools import cache
from typing import Any

import msgspec

from comity.parsing.scalars import InvalidValueError, parse_duration
from comity.simulator.commands.text import show
from comity.simulator.faults.on_events import EVENTS
from comity.simulator.faults.steps.paths import STEPS
from comity.simulator.runtime.message_names import shortened
from comity.simulator.settings import Case, Delay, DelayKind, Fault, Operation

FAULT_TEMPLATES = {
    "crash": "node {node} crashes for {duration}",
    "crash-in-turn": "node {node} crashes in the middle of a turn for {duration}",
    "crash-leader": "the leader crashes for {duration}",
    "crash-all": "all nodes crash for {duration}",
    "crash-voters": "nodes begin to crash after they vote, for {duration}",
    "crash-young-leaders": "leaders begin to crash after their election, for {duration}",
    "restart": "node {node} restarts",
    "pause": "node {node} pauses for {duration}",
    "isolate": "node {node} is cut off for {duration}",
    "isolate-leader": "the leader is cut off for {duration}",
    "split": "a partition parts {nodes} from the others for {duration}",
    "one-way": "node {node} cannot reach node {other} for {duration}",
    "freeze-links": "node {node} and node {other} lose each other for {duration}",
    "flap": "the links of node {node} flap",
    "slow-link": "the link from node {node} to node {other} is {factor} times slower for {duration}",
    "slow-disk": "the disk of node {node} is {factor} times slower for {duration}",
    "hung-disk": "the disk of node {node} hangs for {duration}",
    "full-disk": "the disk of node {node} is full for {duration}",
    "rot": "the log of node {node} rots while it is down for {duration}",
    "jump": "the clock of node {node} jumps by {amount} ms",
    "wrong-clock": "the clock of node {node} is off by {offset} ms for {duration}",
    "suspend": "node {node} is suspended for {duration}",
    "drift": "the clock of node {node} drifts by {amount} ppm",
    "failed-steps": "{steps} steps begin to fail, for {duration}",
}
"""Fault kind -> its sentence in a schedule, without the time."""
DELAY_TEMPLATES: dict[DelayKind, str] = {
    "loss": "every {message} from node {node} to {nodes} is lost",
    "delay": "every {message} from node {node} to {nodes} is held up until {until}",
    "reorder": "every {message} from node {node} to {nodes} is overtaken and arrives at {until}",
    "duplicate": "every {message} from node {node} to {nodes} arrives again at {until}",
    "turn": "the turn of node {node} waits until {until}",
    "sync": "a sync at node {node} takes until {until}",
    "job": "a job of the engine at node {node} takes until {until}",
    "dial": "a call from node {node} to {nodes} takes until {until}",
    "time-out": "a broken link from node {node} to {nodes} is not noticed until {until}",
}
"""Delay kind -> its sentence in a schedule, without the time window."""
STATEMENT_TEMPLATES = {
    "nodes": "there are {count} nodes",
    "steady": "the world is steady",
    "asks": "at {at} client {client} asks node {node}: {command}",
    **{kind: "at {at} " + words for kind, words in FAULT_TEMPLATES.items()},
    **{str(kind): "from {at} to {to} " + words for kind, words in DELAY_TEMPLATES.items()},
}
EVENT_TEMPLATE = "{statement}, delayed until {delay} after the next {event}{place}"
"""The sentence of a fault that waits for an event."""
AT_EVENT_NODE = " and moved to its node"
_TIME_PATTERN = r"[\d.]+ ?[^\W\d]+(?: ?[\d.]+ ?[^\W\d]+){0,3}"
_FIELD_PATTERNS = {
    **dict.fromkeys(("at", "to", "until", "duration", "delay"), _TIME_PATTERN),
    **dict.fromkeys(("node", "other", "count", "client"), r"\d{1,3}"),
    "nodes": r"nodes? \d{1,3}(?:(?:, | and )\d{1,3})*",
    "factor": r"[1-9]\d{0,3}",
    "offset": r"-?\d{1,9}",
    "amount": r"-?\d{1,5}",
    "message": r"\w+",
    "command": r".+",
    "statement": r".+",
    "event": r"\S+",
    "steps": r"[\w-]+(?:, [\w-]+)*",
    "place": f"(?:{AT_EVENT_NODE})?",
}
ANY_MESSAGE = "message"
"""The word that stands in place of a message type when a delay affects all types."""
ALL_STEPS = "all"
KINDS_WITH_VALUE = ("set", "cas", "setnx", "getset", "append", "pair", "put")
"""Operation kinds that take a value."""
MAX_DURATION_MS = 600_000
MAX_NODES = 15
MAX_DESCRIBED_EVENTS = 12
"""`describe_case` returns no lines for a case with more events than this."""


class ScheduleError(ValueError):
    """An invalid schedule. The message names the line and suggests a fix."""


class Schedule(msgspec.Struct, kw_only=True):
    """A fixed list of faults, delays and client operations, parsed from text."""

    nodes: int
    steady: bool = False
    """Whether random timing is off; see `Settings.steady`."""
    end_ms: int = 0
    """The time at which the last event ends."""
    faults: list[Fault] = []
    delays: list[Delay] = []
    operations: list[Operation] = []


def command_of(operation: Operation) -> str:
    """Format an operation as a short command, such as "set x 1"."""
    value = f" {shortened(operation.value.rstrip('.'), 20)}" if operation.kind in KINDS_WITH_VALUE else ""
    return f"{operation.kind} {operation.key}{value}"


def describe_case(case: Case) -> list[str]:
    """Return one line per fault, delay and operation, in time order. Return [] if there are too many."""
    lines: list[tuple[float, str]] = []
    for turn in case.rounds:
        lines += [(turn.at_ms, f"before the round at {turn.at_ms} ms: {show(step)}") for step in turn.setup]
        lines += [
            (
                turn.at_ms,
                f"in the round at {turn.at_ms} ms, client {number} asks node {session.node}: {show(step)}",
            )
            for number, session in enumerate(turn.sessions, 1)
            for step in session.steps
        ]
    if len(lines) + len(case.faults) + len(case.delays) + len(case.operations) > MAX_DESCRIBED_EVENTS:
        return []

    def say(kind: str, at_ms: float, nodes: tuple[int, ...] = (), **gaps: Any) -> None:
        """Add the line for one event, filling its template with `gaps`."""
        whole = "the backup" if kind.startswith(("backup-", "bucket-")) else "the cluster"
        several = f"node{'s' * (len(nodes) != 1)} {', '.join(map(str, nodes))}" if nodes else whole
        sentence = STATEMENT_TEMPLATES.get(kind, "at {at} the fault {kind} strikes {nodes}")
        lines.append((at_ms, sentence.format(kind=kind, at=_time(at_ms), nodes=several, **gaps)))

    for fault in case.faults:
        node, other, *_ = *fault.nodes, 0, 0
        much = {"duration": _time(fault.duration_ms), "factor": fault.amount, "amount": fault.amount}
        much |= {"offset": fault.amount, "steps": ", ".join(fault.steps) or ALL_STEPS}
        say(fault.kind, fault.at_ms, fault.nodes, node=node, other=other, **much)
        if fault.on:
            lines[-1] = fault.at_ms, _with_event(lines[-1][1], fault)
    for delay in case.delays:
        gaps = {"to": _time(delay.to_ms), "until": _time(delay.until_ms), "node": delay.node}
        say(delay.kind, delay.from_ms, delay.peers, message=delay.message or ANY_MESSAGE, **gaps)
    first = {client.number: client.node for client in case.clients}
    for each in case.operations:
        node = each.node or first.get(each.client, 0)
        say("asks", each.at_ms, client=each.client, node=node, command=command_of(each))
    return [line for _, line in sorted(lines, key=lambda line: line[0])]


def _with_event(statement: str, fault: Fault) -> str:
    delay, place = _time(fault.delay_us / 1000), AT_EVENT_NODE if fault.at_event_node else ""
    return EVENT_TEMPLATE.format(statement=statement, delay=delay, event=fault.on, place=place)


def _time(time_ms: float) -> str:
    return f"{time_ms:.12g} ms"


def read(text: str, nodes: int, commands: dict[str, str]) -> Schedule:
    """Parse a schedule. Raises `ScheduleError`.

    `nodes` is the default cluster size, and `commands` maps the allowed commands to operation kinds.
    """
    schedule = Schedule(nodes=nodes)
    for number, written in enumerate(text.splitlines(), 1):
        if line := " ".join(written.partition("#")[0].split()):
            try:
                _add_line(schedule, line, commands)
            except ScheduleError as error:
                raise ScheduleError(f"line {number}, {shortened(line, 100)!r}: {error}") from None
    if not schedule.end_ms:
        raise ScheduleError(
            "the schedule has no events; add a line such as 'at 500 ms node 1 crashes for 2 s'"
        )
    return schedule


@cache
def _pattern(sentence: str) -> re.Pattern[str]:
    return re.compile(
        sentence.format(**{gap: f"(?P<{gap}>{fits})" for gap, fits in _FIELD_PATTERNS.items()}), re.IGNORECASE
    )


def _add_line(schedule: Schedule, line: str, commands: dict[str, str]) -> None:
    waits = _pattern(EVENT_TEMPLATE).fullmatch(line.removesuffix("."))
    kind, fields = _parse_line(waits["statement"] if waits else line)
    _add_statement(schedule, kind, fields, commands)
    if waits is None:
        return
    if kind not in FAULT_TEMPLATES:
        raise ScheduleError("only a fault can wait for an event")
    if (event := waits["event"].lower()) not in EVENTS:
        raise ScheduleError(f"unknown event; the events are {', '.join(EVENTS)}")
    delay_us = round(_ms(waits["delay"]) * 1000)
    schedule.faults[-1] = msgspec.structs.replace(
        schedule.faults[-1], on=event, delay_us=delay_us, at_event_node=bool(waits["place"])
    )


def _parse_line(line: str) -> tuple[Any, dict[str, str]]:
    for kind, sentence in STATEMENT_TEMPLATES.items():
        if match := _pattern(sentence).fullmatch(line.removesuffix(".")):
            return kind, match.groupdict()
    samples = {"at": "100 ms", "to": "200 ms", "until": "300 ms", "duration": "2 s", "nodes": "nodes 2, 3"}
    samples = {
        **dict.fromkeys(_FIELD_PATTERNS, "3"),
        **samples,
        "node": "1",
        "message": ANY_MESSAGE,
        "command": "get x",
        "steps": ALL_STEPS,
    }
    known = [sentence.format(**samples) for sentence in STATEMENT_TEMPLATES.values()]
    nearest = get_close_matches(line[:200], known, 1, 0)[0]
    raise ScheduleError(f"unknown statement; the closest valid form is {nearest!r}")


def _add_statement(schedule: Schedule, kind: Any, fields: dict[str, str], commands: dict[str, str]) -> None:
    if kind == "steady":
        schedule.steady = True
        return
    if kind == "nodes":
        schedule.nodes = int(fields["count"])
        if schedule.end_ms or not 1 <= schedule.nodes <= MAX_NODES:
            raise ScheduleError(
                f"the number of nodes must be 1 to {MAX_NODES} and must come before all events"
            )
        return
    at, to, until, duration = (_ms(fields.get(gap, "0s")) for gap in ("at", "to", "until", "duration"))
    named = " ".join(fields.get(gap, "") for gap in ("node", "other", "nodes"))
    nodes = tuple(map(int, re.findall(r"\d+", named)))
    if len(set(nodes)) < len(nodes) or not all(1 <= node <= schedule.nodes for node in nodes):
        raise ScheduleError(f"node IDs must be 1 to {schedule.nodes} and must not repeat in a statement")
    schedule.end_ms = max(schedule.end_ms, int(max(at + duration, to, until)) + 1)
    if schedule.end_ms > MAX_DURATION_MS:
        raise ScheduleError(f"a schedule must end within {MAX_DURATION_MS // 1000} s")
    if kind in FAULT_TEMPLATES:
        if duration % 1:
            raise ScheduleError("the duration of this fault must be a whole number of milliseconds")
        amount = int(fields.get("factor") or fields.get("amount") or fields.get("offset") or 0)
        fault = Fault(at_ms=at, kind=kind, nodes=nodes or (1,), duration_ms=int(duration), amount=amount)
        schedule.faults.append(msgspec.structs.replace(fault, steps=_steps(fields.get("steps", ALL_STEPS))))
    elif kind in DELAY_TEMPLATES:
        if to < at or ("until" in fields and until < at):
            raise ScheduleError("the end time is before the start time; all times are absolute")
        name = "" if fields.get("message") == ANY_MESSAGE else fields.get("message", "")
        schedule.delays.append(
            Delay(
                kind=kind, node=nodes[0], peers=nodes[1:], message=name, from_ms=at, to_ms=to, until_ms=until
            )
        )
    else:
        verb, *words = fields["command"].split()
        kind = commands.get(verb.lower())
        if kind is None or len(words) != 1 + (kind in KINDS_WITH_VALUE):
            known = ", ".join(f"{verb} KEY{' VALUE' * (verb in KINDS_WITH_VALUE)}" for verb in commands)
            raise ScheduleError(f"unsupported command; this keyspace supports: {known}")
        key, value, *_ = *words, ""
        if value and any((each.key, each.value) == (key, value) for each in schedule.operations):
            raise ScheduleError(
                "this value was already written to the key; use a unique value for each write"
            )
        operation = Operation(
            at_ms=at, client=int(fields["client"]), node=nodes[0], kind=kind, key=key, value=value
        )
        schedule.operations.append(operation)


def _steps(text: str) -> tuple[str, ...]:
    steps = () if text.lower() == ALL_STEPS else tuple(text.lower().split(", "))
    if not set(steps) <= set(STEPS):
        raise ScheduleError(f"unknown step; write {ALL_STEPS}, or any of {', '.join(STEPS)}")
    return steps


def _ms(time: str) -> float:
    try:
        return round(float(parse_duration(time, "ms", needs_unit=True)), 6)
    except InvalidValueError as error:
        raise ScheduleError(str(error)) from None
