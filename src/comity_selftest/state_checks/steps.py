"""What the checks of a single logged command have in common."""

from typing import NoReturn

from comity.store.command import Apply
from comity.store.state.context import CommandContext


class RuleBroken(BaseException):
    """A violation, with its kind and detail. A state machine would turn an `Exception` into a reply."""


def broken(kind: str, detail: str) -> NoReturn:
    """End the entry that is being applied with a violation."""
    raise RuleBroken(kind, detail)


def run_counting(handler: Apply, context: CommandContext, args: list[bytes]) -> tuple[bytes, int]:
    """Run a command. Return its reply, and how many nested commands it has executed, not only tried."""
    execute, count = context.execute, 0

    def counted(inner: CommandContext, nested: list[bytes]) -> bytes:
        nonlocal count
        count += inner is context
        return execute(inner, nested)

    context.execute = counted
    try:
        return handler(context, args), count
    finally:
        context.execute = execute
