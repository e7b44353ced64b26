"""`os.fork`, and the calls with which a process waits for its children and signals its relatives."""

import errno
import itertools
import os
import random
import resource
import sys
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from comity.blocks.programs.blocking.main_threads import join_others, run_exit_calls
from comity.blocks.programs.children.channels import Channel
from comity.blocks.programs.children.children import Child
from comity.blocks.programs.children.forked import Parent, ignore_real_signals
from comity.blocks.programs.children.forked_databases import Databases
from comity.blocks.programs.children.multiprocessing_calls import adapt_multiprocessing, is_users_error
from comity.blocks.programs.children.os_pipes import OsPipes
from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.modules import FIRST_PID
from comity.blocks.programs.imports.records import Records
from comity.blocks.programs.net.descriptors import Descriptor
from comity.blocks.programs.net.endpoints import os_error
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process.lives import Life
from comity.blocks.programs.threads.threads import DELAY_NS
from comity.system.forks import never_destroy
from comity.units import SECOND_NS

FIRST_CHILD_PID = FIRST_PID + 1_000_000
CPU_COUNT = 2
"""Pools start a child for each. With the real count, a seed would not repeat on another machine."""
_NO_FORK = "use a worker that does not fork, as with Celery's `--pool=threads` or RQ's `SimpleWorker`"
_UNCAUGHT_ERROR = 1 << 8
"""The status with which `multiprocessing` ends a child after an exception."""
_FOREGROUND = "run the program in the foreground, and let it wait for its children"


class Family:
    """The children of one real process in one run. `is_ending` tells whether the run is."""

    def __init__(
        self,
        loop: NetworkLoop,
        substitutes: Substitutes,
        entropy: random.Random,
        is_ending: Callable[[], bool],
    ) -> None:
        self.loop, self.substitutes, self._entropy, self._is_ending = loop, substitutes, entropy, is_ending
        self._children: dict[int, Child] = {}
        """Those that run, or that their parent has not waited for."""
        self._parent: Parent | None = None
        self._parent_pid = 1
        self._pids = itertools.count(FIRST_CHILD_PID)
        self._delays = random.Random(0)
        self._handlers: dict[Life, list[dict[str, Callable[[], object]]]] = {}
        self._streams = sys.stdout, sys.stderr
        self._pipes = OsPipes(loop, lambda: self.nudge(loop.life))
        self._databases = Databases(loop)
        self.records = Records(substitutes)
        self._unread: dict[int, tuple[Life, str]] = {}
        """The errors that have ended children of `multiprocessing`, until their exit codes are read."""

    def install(self) -> None:
        """Replace the calls."""
        replace = partial(self.substitutes.replace, os)
        replace("fork", self._fork)
        replace("register_at_fork", self._register)
        replace("wait4", lambda _, pid, options: self._wait(pid, options))
        replace("wait3", lambda _, options: self._wait(-1, options))
        replace("waitpid", self._waitpid)
        replace("wait", lambda _: self._wait(-1, 0)[:2])
        replace("getppid", self._if_named(lambda: self._parent_pid))
        # Each process counts as the only member of its group. The real calls would move the test.
        replace("getpgid", self._if_named(lambda pid: pid or os.getpid()))
        replace("getpgrp", self._if_named(os.getpid))
        replace("killpg", self._killpg)
        for name in ("setpgrp", "setpgid", "setsid"):
            replace(name, self._if_named(lambda *_: None))
        replace("cpu_count", self._if_named(lambda: CPU_COUNT))
        replace("sched_getaffinity", self._if_named(lambda _: set(range(CPU_COUNT))))
        replace("waitid", lambda *_: self.loop.refuse("os.waitid", "use `os.waitpid`"))
        steps: list[Callable[[], None]] = [
            self._join_threads,
            self._drop_exit_calls,
            partial(run_exit_calls, self.loop),
        ]
        for (owner, name), step in zip(hooks.CHILD_EXIT_STEPS, steps, strict=True):
            self.substitutes.replace(owner, name, self._if_named(step))
        self.substitutes.replace(traceback, "print_exc", self._print_error)
        self.loop.descriptors.replace_file_calls(self.substitutes)
        self._pipes.install(self.substitutes)
        self._databases.install(self.substitutes)
        self.records.install(self.loop.tables)
        adapt_multiprocessing(self.substitutes, self.loop, lambda pid: self._unread.pop(pid, None))
        replace("close", self._close)
        self.substitutes.callback(self._unread.clear)
        self.substitutes.callback(self._handlers.clear)
        self.substitutes.callback(self._children.clear)

    def _if_named(self, substitute: Callable[..., Any]) -> Callable[..., Any]:
        return lambda real, *args: (real if self.loop.life.table is None else substitute)(*args)

    def _killpg(self, real: Callable[[int, int], None], group: int, number: int) -> None:
        if group < FIRST_PID and self.loop.life.is_test:
            real(group, number)
        else:
            os.kill(-group, number)

    def _print_error(self, real: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """`multiprocessing` only prints a child's error, and `join` does not raise it."""
        error = sys.exception()
        caught = None if error is None else error.__traceback__
        if caught is not None and caught.tb_frame.f_globals.get("__name__") == "multiprocessing.process":
            if isinstance(error, AssertionError):
                self.loop.fail(error)
            elif self._parent is not None and is_users_error(error):
                self._parent.ask("error", traceback.format_exc())
        real(*args, **kwargs)

    def _join_threads(self) -> None:
        self.loop.pools.shut_down(self.loop.life)
        join_others(self.loop)

    def _drop_exit_calls(self) -> None:
        self.loop.tables.current.exit_calls.clear()

    def _close(self, real: Callable[[int], None], fd: int) -> None:
        """Keep the channel from a child that closes all its descriptors."""
        if self._parent is None or fd not in self._parent.channel.numbers:
            real(fd)

    # -- for `Child` and `signal_calls`

    def delay_ns(self) -> int:
        """Draw how long a child takes to wake, which decides which of several accepts a connection."""
        return self._delays.randrange(1, DELAY_NS)

    def new_pid(self) -> int:
        """Return an ID that no process of the run has had."""
        return next(self._pids) if self._parent is None else int(self._parent.ask("new_pid"))

    def note_error(self, child: Child, text: str) -> None:
        """Remember the error that is about to end a child."""
        if not self._is_ending():
            self._unread[child.pid] = child.life, text

    def kill(self, life: Life, pid: int, number: int) -> bool:
        """Send a signal to a relative, and return whether that exists."""
        if (child := self._children.get(pid)) is not None and child.life is life:
            child.send(number)
        elif life.table is not None and pid == life.table.pid:
            if number:
                life.signals.send(number)
        else:
            return self._parent is not None and bool(self._parent.ask("kill", pid, number))
        return True

    def nudge(self, life: Life, source: Child | None = None) -> None:
        """Let the relatives look at their pipes and semaphores."""
        self._nudge_children(life, source)
        if self._parent is not None:
            self._parent.has_nudged = True

    def _nudge_children(self, life: Life, source: Child | None = None) -> None:
        for child in self._of(life):
            if child is not source:
                child.nudge()

    def exit(self, status: int) -> None:
        """Do `os._exit` in a child. Elsewhere, return."""
        self._check_children(self.loop.life)
        if self._parent is not None:
            self._parent.leave((status & 0xFF) << 8)

    def _of(self, life: Life) -> list[Child]:
        return [each for each in self._children.values() if each.life is life]

    def _check_children(self, life: Life) -> None:
        """Unless a life is killed, fail for a child whose work or whose error would silently be lost."""
        for child in () if life.is_over else self._of(life):
            if child.status == _UNCAUGHT_ERROR:
                what = f"a forked child of process {life.machine.name} has ended with status 1"
                self.loop.fail(RuntimeError(f"{what}, and its parent did not wait for it; see its output"))
            elif child.status is None and not self._is_ending():
                what = "a child that outlives its parent"
                self.loop.fail(RuntimeError(f"{what} cannot be simulated; {_FOREGROUND}"))
        for owner, text in self._unread.values():
            if owner is life and not (life.is_over or life.was_struck):
                what = f"in a forked child of process {life.machine.name}"
                self.loop.fail(RuntimeError(f"{what}: {text}Its exit code was never read."))

    # -- waiting

    def _waitpid(self, real: Callable[[int, int], Any], pid: int, options: int) -> Any:
        return real(pid, options) if 0 < pid < FIRST_PID else self._wait(pid, options)[:2]

    def _wait(self, pid: int, options: int) -> tuple[int, int, resource.struct_rusage]:
        life, usage = self.loop.life, resource.struct_rusage([0] * 16)

        def wanted() -> list[Child]:
            return [each for each in self._of(life) if pid in (each.pid, -each.pid, 0, -1)]

        def is_over() -> bool:
            return not (found := wanted()) or any(each.status is not None for each in found)

        if not self.loop.threads.wait(is_over, 0 if options & os.WNOHANG else None):
            return 0, 0, usage
        for child in wanted():
            if child.status is not None:
                del self._children[child.pid]
                return child.pid, child.status, usage
        raise os_error(errno.ECHILD)

    # -- forking

    def _register(self, real: Callable[..., None], **handlers: Callable[[], object]) -> None:
        if (life := self.loop.life).table is None:
            real(**handlers)
        else:
            self._handlers.setdefault(life, []).append(handlers)

    def _call_handlers(self, life: Life, moment: str) -> None:
        found = [each[moment] for each in self._handlers.get(life, ()) if moment in each]
        for handler in reversed(found) if moment == "before" else found:
            try:
                handler()
            except Exception:  # noqa: BLE001
                traceback.print_exc()

    def _check_fork(self, life: Life) -> None:
        if life.table is None:
            advice = 'start the process by name, as with `cluster.start("package.module:function")`'
            self.loop.refuse("os.fork in a process that shares the modules of the test", advice)
        if self.loop.threads.current is None:
            self.loop.refuse("os.fork in a coroutine", "fork before `asyncio.run`, or use `cluster.start`")
        if sys.platform != "linux":
            self.loop.refuse("os.fork on another system than Linux", _NO_FORK)

    def _fork(self, real: Callable[[], int]) -> int:
        loop, life = self.loop, self.loop.life
        self._check_fork(life)
        self._call_handlers(life, "before")
        pid, salt = self.new_pid(), self._entropy.getrandbits(128)
        self._delays.seed(salt)
        inherited = [each for each in loop.descriptors.by_number.values() if each.is_open_in(life)]
        with self.substitutes.suspended(), warnings.catch_warnings(action="ignore"):  # Of other threads.
            for stream in self._streams:
                with suppress(OSError, ValueError):
                    stream.flush()
            channel, connections = Channel(), self._databases.connections()
            try:
                real_pid = self._really_fork(real)
            except OSError:
                channel.keep_end(is_child=False)
                channel.close()
                raise
            channel.keep_end(is_child=not real_pid)
        if not real_pid:
            self._become_child(channel, pid, salt, inherited)
            self._call_handlers(life, "after_in_child")
            return 0
        del connections
        child = self._children[pid] = Child(self, channel, pid=pid, real_pid=real_pid, inherited=inherited)
        life.resources[self] = partial(self._check_children, life)
        loop.threads.wait(lambda: child.has_begun)
        self._call_handlers(life, "after_in_parent")
        return pid

    def _really_fork(self, real: Callable[[], int]) -> int:
        if (parent := self._parent) is None:
            return real()
        parent.is_dismissed, real_pid = True, -1  # Finalizers run in the child before this returns.
        try:
            return (real_pid := real())
        finally:
            parent.is_dismissed = not real_pid

    def _become_child(self, channel: Channel, pid: int, salt: int, inherited: list[Descriptor]) -> None:
        life, earlier = self.loop.life, self._parent
        assert life.table is not None
        parent = self._parent = Parent(
            self.loop,
            self.substitutes,
            channel,
            streams=self._streams,
            on_nudge=partial(self._nudge_children, life),
            end_children=self._end_children,
        )
        siblings, self._children = self._children, {}
        never_destroy(siblings)
        self._unread.clear()
        self.records.add = partial(parent.ask, "record")
        try:
            parent.await_reply()
            with self.substitutes.suspended():
                ignore_real_signals()
                if earlier is not None:
                    earlier.channel.close()
                for each in siblings.values():
                    each.disown()
                self._pipes.keep_those_of(life)
                self._databases.keep_those_of(life)
            self._parent_pid, life.table.pid = life.table.pid, pid
            self._entropy.seed(salt)
            random.seed(self._entropy.getrandbits(128))
            parent.take_over(inherited)
        except BaseException as error:  # noqa: BLE001
            self.loop.fail(error)
            parent.leave(1)
        self.loop.threads.wait(None, self.delay_ns() / SECOND_NS)

    def _end_children(self) -> None:
        for each in list(self._children.values()):
            each.end()
