"""Simplifies and prints steps, so that a failure comes down to a few readable commands."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from comity.simulator.commands.queries import Aggregate, AllOf, AnyOf, CreateIndex, Not, Search
from comity.simulator.commands.steps import (
    Command,
    Disconnect,
    Once,
    Pause,
    Pipeline,
    Script,
    Step,
    Transaction,
)

_SHOWN_WORDS = 16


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
        case Command(words) if len(words) > _SHOWN_WORDS:
            yield [Command(words[: len(words) - len(words) // 4 * 2])]
        case Search(index, query) | Aggregate(index, query):
            parts = query.parts if isinstance(query, AllOf | AnyOf) else ()
            simpler = (AllOf(), *parts, *([query.part] if isinstance(query, Not) else ()))
            choices = (type(step)(index, query), *(replace(step, query=each) for each in simpler))
            yield from ([each] for each in choices if each != step)


def show(step: Step) -> str:
    """Return a step as one line."""
    match step:
        case Command(words):
            shown = " ".join(map(_word, words[:_SHOWN_WORDS]))
            return shown + (f" ... ({len(words)} words)" if len(words) > _SHOWN_WORDS else "")
        case Script(calls, keys, via, stops_at_error):
            return f"{via}[{' '.join(keys)}] {'call' if stops_at_error else 'pcall'}({_all(calls)})"
        case Transaction(body, watched, before, discards):
            parts = [f"WATCH {' '.join(watched)}" if watched else "", _all(before), "MULTI", _all(body)]
            return f"transaction({'; '.join(filter(None, parts))}; {'DISCARD' if discards else 'EXEC'})"
        case Pipeline(steps):
            return f"pipeline({_all(steps)})"
        case Once(inner, _, sequence):
            return f"once {sequence}({show(inner)})"
        case Pause(inner, milliseconds):
            return f"{show(inner)}; wait {milliseconds} ms"
        case Disconnect(inner):
            return f"disconnect({show(inner) if inner else ''})"
        case CreateIndex() | Search() | Aggregate():
            return ascii(" ".join(step.words()))[1:-1]
        case _:
            return repr(step)


def _all(steps: Sequence[Step]) -> str:
    return "; ".join(map(show, steps))


def _word(word: str) -> str:
    return (ascii(word[:24])[1:-1] or '""') + (f"...({len(word)} bytes)" if len(word) > 24 else "")
