"""The lines of a failure's report: faults, commands without their passwords, and the log."""

import itertools
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import hiredis

from comity.blocks.programs.net.traffic import NO_REPLY, Exchange, Tap
from comity.blocks.programs.process.output import Output
from comity.node.clients.command_info import without_once
from comity.node.clients.secret_arguments import redacted_command
from comity.security.redaction import redact_url
from comity.units import SECOND_NS

MAX_EXCHANGES = 60
MAX_WORD_LENGTH = 40
MAX_TEXT_LENGTH = 90
SLOW_REPLY_S = 0.1
"""A reply is shown with its time if it takes longer, or if a later command overlaps it."""
HIDDEN = "(redacted)"
_URL = re.compile(r"[A-Za-z][\w+.-]{0,30}://\S+")
_INSPECTED_LENGTH = 4096


def timeline(rows: Sequence[tuple[float, str, str]]) -> list[str]:
    """Return a line for each virtual time, process and text."""
    width = max((len(process) for _, process, _ in rows), default=0)
    return [f"{time_s:10.3f} s  {process:{width}}  {text}" for time_s, process, text in rows]


def log_lines(output: Output) -> list[str]:
    """Return what a run has logged and printed."""
    lines = timeline(list(output.lines))
    if left_out := output.line_count - len(lines):
        lines.insert(0, f"({left_out} earlier lines are left out)")
    if output.late_line_count:
        lines.append(f"({output.late_line_count} lines from the cleanup after the failure are left out)")
    return lines


def command_lines(exchanges: Sequence[Exchange]) -> list[str]:
    """Return a line for each command, with its server and its reply."""
    shown = _fair_share(exchanges)
    numbers = _connection_numbers(shown)
    rows = []
    for place, each in enumerate(shown, start=1):
        is_overlapped = place < len(shown) and shown[place].time_ns < each.reply_ns
        is_slow = each.reply_ns - each.time_ns > SLOW_REPLY_S * SECOND_NS
        when = f"  (at {each.reply_ns / SECOND_NS:.3f} s)" if is_overlapped or is_slow else ""
        server = f"{each.server} #{numbers[each]}" if each in numbers else each.server
        rows.append((each.time_ns / SECOND_NS, each.process, _describe(each, server) + when))
    return timeline(rows)


def _fair_share(exchanges: Sequence[Exchange]) -> list[Exchange]:
    """Return those that fit. The busiest processes lose their oldest, but unanswered ones stay longest."""
    places: dict[str, itertools.count[int]] = defaultdict(itertools.count)
    age = {each: 0 if each.is_unanswered else next(places[each.process]) for each in reversed(exchanges)}
    kept = set(sorted(age, key=age.__getitem__)[:MAX_EXCHANGES])
    return [each for each in exchanges if each in kept]


def _connection_numbers(exchanges: Sequence[Exchange]) -> dict[Exchange, int]:
    """Number the connections of each process to a server, if it has used several at once."""
    routes: dict[tuple[str, str], dict[Exchange, Tap]] = defaultdict(dict)
    for each in exchanges:
        if each.connection is not None:
            routes[each.process, each.server][each] = each.connection
    numbers: dict[Exchange, int] = {}
    for route in routes.values():
        connections = list(dict.fromkeys(route.values()))
        if any(
            connections.index(route[one]) < connections.index(route[other])
            and other.time_ns < max(one.time_ns, one.reply_ns)
            for one, other in itertools.permutations(route, 2)
        ):
            numbers |= {each: connections.index(connection) + 1 for each, connection in route.items()}
    return numbers


def _describe(exchange: Exchange, server: str) -> str:
    request, reply = exchange.request, exchange.reply
    if request is None:
        return f"from {server}: {_shorten(_value(reply))}"
    if isinstance(request, str):
        asked, answer = _printable(_without_secrets(request)), str(reply)
    else:
        asked, answer = _command_and_reply(without_once(request), reply)
    text = f"to {server}: {_shorten(asked)}"
    if reply is NO_REPLY:
        return f"{text} -> no reply" if exchange.expects_reply else text
    return f"{text} -> {_shorten(_printable(answer))}"


def _without_secrets(request: str) -> str:
    """Hide the secrets in an HTTP request's target. An `@` in its path is no login."""
    start, mark, query = request.partition("?")
    return _hide_urls(start) + mark + redact_url(f"http://host/?{query}").removeprefix("http://host/?")


def _command_and_reply(words: list[bytes], reply: Any) -> tuple[str, str]:
    name = words[0].upper()
    shown = redacted_command(words)
    command = " ".join(map(_word, shown[:MAX_TEXT_LENGTH]))
    if reply == b"OK" or (shown == words and name != b"CONFIG"):
        return command, _value(reply)
    is_error = isinstance(reply, hiredis.ReplyError)
    return command, f"(error) {str(reply).partition(' ')[0]}" if is_error else HIDDEN


def _value(reply: Any, depth: int = 0) -> str:
    if isinstance(reply, bytes):
        return _word(reply)
    if isinstance(reply, hiredis.ReplyError):
        return f"(error) {_hide_urls(str(reply))}"
    if isinstance(reply, dict):
        reply = [each for pair in reply.items() for each in pair]
    if isinstance(reply, list | set):
        items = ["..."] if depth > 3 else [_value(each, depth + 1) for each in list(reply)[:30]]
        return f"[{', '.join(items)}]"
    return "(nil)" if reply is None else str(reply)


def _word(word: bytes) -> str:
    text = _hide_urls(word[:_INSPECTED_LENGTH].decode(errors="backslashreplace"))
    text = _printable(_shorten(text, MAX_WORD_LENGTH))
    return f'"{text}"' if (not text or " " in text) and text != HIDDEN else text


def _hide_urls(text: str) -> str:
    return _URL.sub(lambda found: redact_url(found[0]), text)


def _printable(text: str) -> str:
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def _shorten(text: str, length: int = MAX_TEXT_LENGTH) -> str:
    return text if len(text) <= length else f"{text[: length - 3]}..."
