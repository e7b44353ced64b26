"""Which ordinary exceptions of tasks, threads and callbacks fail a run, because no code has read them.

Two are excused: one that the run's cleanup provokes, and one whose reader an injected fault may have killed.
"""

import asyncio
import traceback
from typing import Any

from comity.blocks.programs.imports.modules import is_installed
from comity.blocks.programs.process.lives import Life


def is_of_executor(error: BaseException) -> bool:
    """Return whether a job has raised it on an executor's thread."""
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_globals.get("__name__") == "concurrent.futures.thread" for frame, _ in frames)


def note_end(task: Any, life: Life) -> None:
    """Note what is known only when a task ends. Its error is reported when it is destroyed."""
    task.has_ended_in_cleanup = life.loop.is_ending
    # Cancelling a task that has failed makes asyncio forget its error. Libraries do that on purpose.
    code = getattr(task.get_coro(), "cr_code", None)
    task.keeps_error = code is not None and not is_installed(code.co_filename)


def fail_if_unseen(life: Life, context: dict[str, Any]) -> None:
    """Take what asyncio gives to an exception handler, for a process that has none."""
    error, future = context.get("exception"), context.get("future")
    if not isinstance(error, Exception) or life.was_struck:
        return
    if future is None:
        is_unseen = not life.loop.is_ending
    elif isinstance(future, asyncio.Task):
        is_unseen = not getattr(future, "has_ended_in_cleanup", False)
    else:  # Libraries leave errors in futures that need not be awaited.
        is_unseen = is_of_executor(error)
    if is_unseen:
        name = f" ({future.get_name()})" if isinstance(future, asyncio.Task) else ""
        error.add_note(f"not handled in process {life.machine.name}: {context.get('message')}{name}")
        life.loop.fail(error)
