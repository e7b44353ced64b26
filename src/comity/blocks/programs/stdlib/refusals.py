"""Refuses the calls of the standard library that would leave the simulation."""

import _posixsubprocess
import _thread
import ctypes.util
import os
import platform
import shlex
import ssl
import subprocess
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import NO_SUBPROCESSES, NO_THREADS, Loop

_NO_TLS = "use http:// and redis://"
_NO_SUPERVISOR = "leave out options like --reload and --workers, and call `cluster.start` for each process"
_NO_RELOADER = "turn off the reloader that starts the command again, as with `runserver --noreload`"
_STARTING_PROGRAMS = ("forkpty", "system", "posix_spawn", "posix_spawnp", "execv", "execve")
_NO_OTHER_USER = "leave out options like --uid and --user, which would apply to the tests too"
_DROPPING_RIGHTS = (
    *(f"set{which}{kind}" for which in ("", "e", "re", "res") for kind in ("uid", "gid")),
    *("setgroups", "initgroups", "chroot"),
)
_GREEN_PATCHES = (("gevent.monkey", "patch_all"), ("eventlet.patcher", "monkey_patch"))
"""They would replace the sockets and threads of the test too, for good."""
_REFUSED = (
    (_thread, "start_new_thread", "_thread.start_new_thread", NO_THREADS),
    (ProcessPoolExecutor, "submit", "ProcessPoolExecutor.submit", NO_SUBPROCESSES),
    (_posixsubprocess, "fork_exec", "a new interpreter for `multiprocessing`", _NO_SUPERVISOR),
    *((os, name, f"os.{name}", NO_SUBPROCESSES) for name in _STARTING_PROGRAMS),
    *((os, name, f"os.{name}", _NO_OTHER_USER) for name in _DROPPING_RIGHTS),
    (ssl.SSLContext, "wrap_socket", "TLS", _NO_TLS),
)


def refuse_escapes(substitutes: Substitutes, loop: Loop) -> None:
    """Make subprocesses and the like fail the run."""

    def refuse(call: str, advice: str, /, *_: object, **__: object) -> None:
        loop.refuse(call, advice)

    def wrap_in_memory(real: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """TLS in memory touches no socket. But anyio, and so httpx, uses it for connections."""
        callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
        if any(module.startswith("anyio.streams") for module in callers):
            loop.refuse("TLS", _NO_TLS)
        return real(*args, **kwargs)

    def start_program(_real: object, _popen: object, args: Any, *_: object, **__: object) -> None:
        words = [str(each) for each in (args if isinstance(args, list | tuple) else [args])]
        is_own = (
            loop.life.table is not None and len(sys.argv) > 1 and words[1 - len(sys.argv) :] == sys.argv[1:]
        )
        loop.refuse(
            "subprocess.Popen", f"{_NO_RELOADER if is_own else NO_SUBPROCESSES} ({shlex.join(words)})"
        )

    refused_patches: set[object] = set()

    def refuse_green_patches() -> None:
        for name, function in _GREEN_PATCHES:
            module = sys.modules.get(name)
            if module is not None and function in vars(module) and module not in refused_patches:
                refused_patches.add(module)
                substitutes.replace(module, function, partial(refuse, f"{name}.{function}", "use threads"))

    def outside(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with substitutes.suspended():
            return real(*args, **kwargs)

    # Libraries call these while they are imported. Their subprocesses only describe the machine.
    substitutes.replace(platform, "architecture", outside)
    substitutes.replace(ctypes.util, "find_library", outside)
    substitutes.replace(ssl.SSLContext, "wrap_bio", wrap_in_memory)
    substitutes.replace(subprocess.Popen, "__init__", start_program)
    loop.tables.watchers.append(refuse_green_patches)
    substitutes.callback(loop.tables.watchers.clear)
    refuse_green_patches()
    for owner, name, call, advice in _REFUSED:
        substitutes.replace(owner, name, partial(refuse, call, advice))
