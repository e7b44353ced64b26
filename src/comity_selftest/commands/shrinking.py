"""Simplifies steps, so that a failure comes down to a few readable commands."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from comity.simulator.commands.queries import Aggregate, AllOf, AnyOf, Not, Search
from comity.simulator.commands.steps import (
    Command,
    Disconnect,
    Once,
    Pipeline,
    Script,
    Step,
    Transaction,
)
from comity.simulator.commands.text import SHOWN_WORDS


def smaller(steps: Sequence[Step]) -> Iterator[list[Step]]:
    """Yield simpler versions of a list of steps, the boldest first."""
    yield from _shorter(steps)
    for at, step in enumerate(steps):
        for simpler in _simpler(step):
            yield [*steps[:at], *simpler, *steps[at + 1 :]]


def _shorter[T](items: Sequence[T]) -> Iterator[list[T]]:
    size = len(items) // 2
    while size:
        for at in reversed(range(0, len(items), size)):
            yield [*items[:at], *items[at + size :]]
        size //= 2


def _simpler(step: Step) -> Iterator[Sequence[Step]]:
    """Yield the sequences of steps that may replace one step."""
    match step:
        case Pipeline(steps):
            yield steps
            yield from ([Pipeline(tuple(fewer))] for fewer in smaller(steps))
        case Transaction(body, watched, before):
            yield (*before, *body)
            if watched:
                yield [*before, replace(step, watched=(), before=())]
            if before:
                yield [replace(step, before=())]
            yield from ([replace(step, before=tuple(fewer))] for fewer in smaller(before))
            yield from ([replace(step, body=tuple(fewer))] for fewer in smaller(body))
        case Script(calls):
            yield [call for call in calls if not call.words[0].startswith("!")]
            yield from ([replace(step, calls=tuple(fewer))] for fewer in _shorter(calls))
        case Once(inner):
            yield [inner]
        case Disconnect(inner) if inner:
            yield [Disconnect()]
            yield [inner]
        case Command(words) if len(words) > SHOWN_WORDS:
            yield [Command(words[: len(words) - len(words) // 4 * 2])]
        case Search(index, query) | Aggregate(index, query):
            parts = query.parts if isinstance(query, AllOf | AnyOf) else ()
            simpler = (AllOf(), *parts, *([query.part] if isinstance(query, Not) else ()))
            choices = (type(step)(index, query), *(replace(step, query=each) for each in simpler))
            yield from ([each] for each in choices if each != step)
