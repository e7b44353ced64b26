"""A blocking call in a coroutine, which stops the tasks of its own process and nothing else.

All tasks share one real thread, so the loop runs inside the call. Calls of several processes can nest,
and an outer one returns only after the inner ones. So a call can keep the tasks of chosen other processes
from running inside it, which to them is a stall.
"""

import traceback
from collections.abc import Callable
from types import CodeType
from typing import NoReturn, Protocol

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.callbacks import Callback
from comity.blocks.programs.core.frames import is_own_file
from comity.blocks.programs.process.lives import Life
from comity.units import SECOND_NS

MAX_HELD_UP_NS = SECOND_NS
"""How long an inner call may hold up an outer one. More would be an unrequested pause."""


def may_run_inside(stalled: Life, other: Life) -> bool:
    """Return whether the tasks of `other` may run while a coroutine of `stalled` stalls at a SQLite call.

    If one made a long blocking call there, the stall could not end. So only likely rivals are let in.
    """
    is_rival = other.uses_sqlite_in_tasks or other.program is stalled.program
    return is_rival and not other.is_test and (stalled.has_blocked or not other.has_blocked)


class _Loop(Protocol):
    """What this needs of `loop.Loop`."""

    @property
    def life(self) -> Life: ...

    def run_while(self, is_needed: Callable[[], bool], deadline_ns: int) -> None: ...

    def refuse(self, call: str, advice: str) -> NoReturn: ...


class BlockedTasks:
    """The blocking calls in progress. `caller` is the code that runs the loop's callbacks."""

    def __init__(self, loop: _Loop, caller: CodeType) -> None:
        self._loop, self._caller = loop, caller
        self.limits: list[tuple[Callable[[], bool], int]] = []
        """The arguments of each `run_while` in progress. All but the first belong to a blocking call."""
        self.calls: list[tuple[Callable[[Life], bool], list[Callback]]] = []
        """For each call, the outermost first: whose tasks it keeps out, and their callbacks."""

    def hold_back(self, life: Life, callback: Callback) -> bool:
        """Keep a callback until a blocking call has returned, if it must not run inside that."""
        for is_kept_out, behind in self.calls:
            if is_kept_out(life):
                behind.append(callback)
                return True
        return False

    def block(self, is_over: Callable[[], bool]) -> None:
        """Run everything but the caller's tasks until `is_over()`, and until a pause has ended."""
        self.stall(is_over, lambda _: False, waits_out_pause=True)

    def stall(
        self,
        is_over: Callable[[], bool],
        is_kept_out: Callable[[Life], bool],
        *,
        waits_out_pause: bool = False,
    ) -> None:
        """Also keep out the tasks of others. So that they need not wait for it, a pause begins afterwards."""
        if not self.limits:
            raise RuntimeError("the run is over, so this call cannot block")  # As in a finalizer.
        life = self._loop.life
        state, world = life.loop, life.loop.world
        (is_running, deadline_ns), *outer = self.limits
        give_up_ns = deadline_ns

        def is_blocked() -> bool:
            return not life.is_over and ((waits_out_pause and life.is_paused) or not is_over())

        def is_needed() -> bool:
            nonlocal give_up_ns
            if give_up_ns == deadline_ns and not all(is_waiting() for is_waiting in others):
                give_up_ns = world.now_ns + MAX_HELD_UP_NS
            return is_blocked() and is_running() and world.now_ns < give_up_ns

        others, was_blocked = [each for each, _ in outer], life.is_blocked
        behind: list[Callback] = []
        life.is_blocked = True
        self.calls.append((lambda other: other is life or is_kept_out(other), behind))
        try:
            with hooks.task_set_aside(state):
                self._loop.run_while(is_needed, deadline_ns)
        finally:
            life.is_blocked = was_blocked
            self.calls.pop()
            state.ready.extendleft(reversed(behind))
        if is_blocked():
            if is_running():
                self._fail(life, is_late=world.now_ns >= deadline_ns)
            life.end()  # The run is over, and a blocking call cannot be cancelled.
        if life.is_over:
            hooks.unwind(self._caller, state.remains)

    def _fail(self, life: Life, *, is_late: bool) -> None:
        if not is_late:
            call = "a long blocking call in a coroutine, while a coroutine of another process is in one,"
            self._loop.refuse(call, "move it to a thread, as with `asyncio.to_thread`")
        calls = [each for each in traceback.extract_stack(limit=20) if not is_own_file(each.filename)]
        stack = "".join(traceback.format_list(calls))
        what = f"a coroutine of process {life.machine.name} is still in a blocking call at the timeout"
        life.loop.fail(TimeoutError(f"{what}, which stops all tasks of its process:\n{stack}"))
