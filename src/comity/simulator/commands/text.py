"""Prints steps as short, readable commands."""

from collections.abc import Sequence

from comity.simulator.commands.queries import Aggregate, CreateIndex, Search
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

SHOWN_WORDS = 16


def show(step: Step) -> str:
    """Return a step as one line."""
    match step:
        case Command(words):
            shown = " ".join(map(_word, words[:SHOWN_WORDS]))
            return shown + (f" ... ({len(words)} words)" if len(words) > SHOWN_WORDS else "")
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
