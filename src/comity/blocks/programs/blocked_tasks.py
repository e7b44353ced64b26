"""A blocking call in a coroutine, which stops the tasks of its own process and nothing else.

All tasks share one real thread, so the loop runs inside the call. Calls of several processes can nest,
and an outer one returns only after the inner ones.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from types import CodeType
from typing import NoReturn, Protocol

from comity.blocks.programs import hooks
from comity.blocks.programs.callbacks import Callback
from comity.blocks.programs.lives import Life
from comity.units import SECOND_NS

MAX_HELD_UP_NS = SECOND_NS
"""How long an inner call may hold up an outer one. More would be an unrequested pause."""
_FOLDER = str(Path(__file__).parent)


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

    def block(self, is_over: Callable[[], bool]) -> None:
        """Run everything but the caller's tasks until `is_over()`."""
        if not self.limits:
            raise RuntimeError("the run is over, so this call cannot block")  # As in a finalizer.
        life = self._loop.life
        state, world = life.loop, life.loop.world
        (is_running, deadline_ns), *outer = self.limits
        give_up_ns = deadline_ns

        def is_blocked() -> bool:
            return not life.is_over and (life.is_paused or not is_over())

        def is_needed() -> bool:
            nonlocal give_up_ns
            if give_up_ns == deadline_ns and not all(is_waiting() for is_waiting in others):
                give_up_ns = world.now_ns + MAX_HELD_UP_NS
            return is_blocked() and is_running() and world.now_ns < give_up_ns

        others, before = [each for each, _ in outer], life.behind_call
        behind: list[Callback] = []
        life.behind_call = behind
        try:
            with hooks.task_set_aside(state):
                self._loop.run_while(is_needed, deadline_ns)
        finally:
            life.behind_call = before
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
        stack = "".join(each for each in traceback.format_stack(limit=20) if _FOLDER not in each)
        what = f"a coroutine of process {life.machine.name} is still in a blocking call at the timeout"
        life.loop.fail(TimeoutError(f"{what}, which stops all tasks of its process:\n{stack}"))
