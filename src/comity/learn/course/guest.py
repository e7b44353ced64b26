"""The sandbox process that runs one node of a solution. It runs as a script and does not import comity.

Standard input is a socket to the grader, with one line of JSON per call and per reply. The first process
never runs the solution: it forks a child for each start of the node, and SIGUSR1 kills that child.
"""

import builtins
import contextlib
import functools
import io
import json
import os
import posix
import random
import resource
import signal
import sys
import time
from types import CodeType, FrameType, ModuleType
from typing import Any

ALLOWED_MODULES = (
    *("__future__", "abc", "bisect", "collections", "collections.abc", "copy", "dataclasses", "enum"),
    *("functools", "heapq", "itertools", "json", "math", "operator", "random", "sys", "typing"),
)
LATE_IMPORTS = ("annotationlib", "hashlib", "inspect", "re", "warnings", "weakref")
"""The allowed modules import these on first use, when no file can be opened any more."""
FORBIDDEN_AUDIT_EVENTS = (
    "open",
    "os.",
    "resource.",
    "signal.",
    "socket.",
    "ctypes.",
    "_thread.",
    "gc.",
    "builtins.input",
)
"""Prefixes of the audit events that a solution may not trigger."""
UNAUDITED_OS_FUNCTIONS = ("mkfifo", "mknod", "setsid", "setpgid", "setpgrp")
"""Functions of `os` that create files or leave the process group, but raise no audit event."""
CALL_SECONDS, PROCESS_CPU_SECONDS, MEMORY_BYTES, MAX_PRINTED_CHARS = 2, 30, 512 << 20, 200
SOLUTION_MODULE_NAME = "solution"


class World:
    """The object through which a solution's node sends messages, outputs results and saves durable state.
    Values are copied immediately, as a network or disk would copy them.
    """

    def __init__(self, saved: Any) -> None:
        self.saved = saved
        """The state that the node last saved, which survives a restart."""
        self.effects: dict[str, Any] = {}

    def send(self, to: int, message: Any) -> None:
        self.effects.setdefault("sent", []).append((to, _encode_json(message)))

    def output(self, value: Any) -> None:
        self.effects.setdefault("outputs", []).append(json.loads(_encode_json(value)))

    def save(self, value: Any) -> None:
        self.saved = json.loads(_encode_json(value))
        self.effects["saved"] = _encode_json(value)


class OutputCapture(io.TextIOBase):
    """Captures the beginning of what the solution prints during one call."""

    words = ""
    """The text captured so far."""

    def write(self, words: str) -> int:
        self.words += words[: MAX_PRINTED_CHARS - len(self.words)]
        return len(words)


_encode_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def _send_reply(reply: dict[str, Any]) -> None:
    data = _encode_json(reply).encode() + b"\n"
    while data:
        data = data[os.write(0, data) :]


def _import(name: str, *more: Any, **named: Any) -> ModuleType:
    """Replace `__import__` for the solution, permitting only `ALLOWED_MODULES`."""
    if name not in ALLOWED_MODULES:
        raise ImportError(
            f"a solution cannot import {name}; allowed modules: {', '.join(ALLOWED_MODULES[1:])}"
        )
    return __import__(name, *more, **named)


def _confine(refused: tuple[str, ...]) -> None:
    """Install the audit hook. It reads no global of this module, because a solution could patch one."""

    def audit(event: str, _: object, refused: tuple[str, ...] = refused) -> None:
        if event.startswith(refused):
            raise PermissionError(f"a solution may use no files, sockets, threads or processes ({event})")

    for name in UNAUDITED_OS_FUNCTIONS:
        delattr(os, name)
        delattr(posix, name)
    os.supports_dir_fd.clear()  # This set also refers to the deleted functions.
    sys.addaudithook(audit)


def _on_cpu_timeout(_: int, frame: FrameType | None) -> None:
    _send_reply({"fatal": f"uses more than {CALL_SECONDS} seconds of CPU time in one call"})
    os._exit(1)


def _describe_error(error: BaseException) -> str:
    where, trace = "", error.__traceback__
    while trace:
        if trace.tb_frame.f_code.co_filename == SOLUTION_MODULE_NAME:
            where = f" in line {trace.tb_lineno}"
        trace = trace.tb_next
    return f"{type(error).__name__}{where}: {error}"[:400].removesuffix(": ")


@functools.cache
def _compiled(source: bytes) -> CodeType:
    return compile(source, SOLUTION_MODULE_NAME, "exec", dont_inherit=True)


def _load_solution(source: bytes) -> ModuleType:
    module = sys.modules[SOLUTION_MODULE_NAME] = ModuleType(SOLUTION_MODULE_NAME)
    vars(module)["__builtins__"] = {**vars(builtins), "__import__": _import}
    exec(_compiled(source), vars(module))  # noqa: S102  # Running the solution is this process's purpose.
    return module


def _serve_calls(source: bytes) -> None:
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC, resource.RLIMIT_FSIZE):
        resource.setrlimit(limit, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (PROCESS_CPU_SECONDS, PROCESS_CPU_SECONDS))
    signal.signal(signal.SIGPROF, _on_cpu_timeout)
    _confine(FORBIDDEN_AUDIT_EVENTS)
    node, world = None, World(None)
    for line in sys.stdin.buffer:
        method, arguments = json.loads(line)
        sys.stdout = sys.stderr = printed = OutputCapture()
        signal.setitimer(signal.ITIMER_PROF, CALL_SECONDS)
        loading = method == "__init__"
        try:
            if method == "__init__":
                entry, given, networked, saved, life = arguments
                random.seed(life)
                node, world = _load_solution(source), World(json.loads(saved))
                made, loading = entry and getattr(node, entry), False
                if entry:
                    node = made(*given, world) if networked else made(*given)
            else:
                world.effects = {}
                world.effects["result"] = getattr(node, method)(*arguments)
            _send_reply({**world.effects, "printed": printed.words})
        except MemoryError:
            os._exit(os.EX_OSERR)
        # A call of sys.exit() is reported like any other error.
        except BaseException as error:  # noqa: BLE001
            _send_reply({"error": _describe_error(error), "loading": loading, "printed": printed.words})


def main() -> None:
    """Restart the node on each SIGUSR1, until a child process exits by itself."""
    for name in (*ALLOWED_MODULES, *LATE_IMPORTS):
        __import__(name)
    vars(time).clear()  # A shared clock would make several exercises trivial.
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited := {signal.SIGUSR1, signal.SIGCHLD})
    _send_reply({})
    source = bytes.fromhex(json.loads(sys.stdin.buffer.readline()))
    with contextlib.suppress(Exception):  # The first call raises the same error again, and reports it.
        _compiled(source)
    while child := os.fork():
        _send_reply({})
        while signal.sigwait(awaited) == signal.SIGCHLD:
            has_exited, status = os.waitpid(child, os.WNOHANG)  # A pause sends this signal too.
            if has_exited:
                reasons = {
                    os.EX_OSERR: f"needs more than {MEMORY_BYTES >> 20} MB of memory",
                    -signal.SIGKILL: (
                        f"was killed; the CPU time limit is {PROCESS_CPU_SECONDS} seconds per task"
                    ),
                }
                _send_reply(
                    {"fatal": reasons.get(os.waitstatus_to_exitcode(status), "terminates its process")}
                )
                return
        os.kill(child, signal.SIGKILL)
        os.wait()
    _serve_calls(source)


if __name__ == "__main__":
    main()
