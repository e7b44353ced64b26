"""Keeps the real process out of comity's own client and locks, when they run in a simulated one."""

from collections.abc import Callable
from contextlib import suppress

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.client import adapter, async_discovery, runtimes


def adapt_own_client(substitutes: Substitutes, loop: Loop) -> None:
    """Call it before random numbers follow the seed."""
    # The first client of an interpreter would do this check, and draw bytes that later runs do not.
    with suppress(adapter.IncompatibleRedisError):
        adapter.check()
    substitutes.replace(runtimes.Runtime, "process_name", lambda *_: loop.life.machine.name)
    # At the interpreter's exit, an election of a killed process would resign through real sockets.
    substitutes.replace(runtimes, "at_exit", lambda *_: lambda: None)

    def until_the_run_ends(real: Callable[..., Callable[[], object]], *args: object) -> Callable[[], object]:
        """The hook keeps the loop, which can keep a killed process's client, so it would never be called."""
        substitutes.callback(undo := real(*args))
        return undo

    substitutes.replace(async_discovery, "when_freed", until_the_run_ends)
