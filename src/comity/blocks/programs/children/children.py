"""A forked child as its parent sees it: a real process that runs only during callbacks of the parent's life.

So it pauses and dies with that life, as the processes of one container do. `forked.py` is the other side.
"""

import os
import signal
from collections.abc import Callable
from typing import Any, Protocol

from comity.blocks.programs.children.channels import Channel, Reply, Turn
from comity.blocks.programs.children.remote_sockets import LentSockets
from comity.blocks.programs.core.callbacks import Callback
from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.records import Records
from comity.blocks.programs.net.descriptors import Descriptor
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process import output
from comity.blocks.programs.process.lives import Life
from comity.blocks.programs.threads import threads


class _Family(Protocol):
    """What a child needs of `families.Family`."""

    loop: NetworkLoop
    substitutes: Substitutes
    records: Records

    def delay_ns(self) -> int: ...

    def new_pid(self) -> int: ...

    def note_error(self, child: Child, text: str) -> None: ...

    def kill(self, life: Life, pid: int, number: int) -> bool: ...

    def nudge(self, life: Life, source: Child | None = None) -> None: ...


class Child:
    """The methods that begin with `on_` are its requests."""

    def __init__(
        self,
        family: _Family,
        channel: Channel,
        *,
        pid: int,
        real_pid: int,
        inherited: list[Descriptor],
    ) -> None:
        self._family, self._channel, self.pid, self._real_pid = family, channel, pid, real_pid
        self._loop, self.life = family.loop, family.loop.life
        self.status: int | None = None
        """How it has ended, as `os.waitpid` tells it."""
        self.has_begun = self._has_forked = self._is_nudged = False
        self._signals: list[int] = []
        self._sockets = LentSockets(self._loop.descriptors, self.life, self._wake)
        for each in inherited:
            self._sockets.lend(each)
        self._context = self.life.new_context()
        self._turn: Callback = threads.Turn((self._take_turn,), self._context)
        self._due_ns: int | None = self._loop.world.now_ns
        self._loop.ready.appendleft(self._turn)  # Its copy of the SQLite connections must still be true.
        self.life.endings[self] = self.end

    def send(self, number: int) -> None:
        """Send it a signal."""
        if number == signal.SIGKILL:
            self.end()
        elif number:
            self._signals.append(number)
            self._wake()

    def nudge(self) -> None:
        """Let it look at its pipes and semaphores."""
        self._is_nudged = True
        self._wake()

    def end(self, status: int = signal.SIGKILL) -> None:
        """End the real process, close its sockets and tell its parent."""
        if self.status is not None:
            return
        self.status = int(status)
        self._turn.cancel()
        self.life.endings.pop(self, None)
        with self._family.substitutes.suspended():
            if self._has_forked:  # It reaps its own children first. Not every `init` would.
                self._channel.send(None)
                self._channel.watch(self._real_pid)
            os.kill(self._real_pid, signal.SIGKILL)
            self._channel.close()
            os.waitpid(self._real_pid, 0)
        self._sockets.close()
        if not self.life.is_over:
            self.life.signals.send(signal.SIGCHLD)
            self._family.nudge(self.life)

    def disown(self) -> None:
        """Close the copy of the channel that a later child has inherited."""
        if self.status is None:
            self._channel.close()

    # -- turns

    def _wake(self) -> None:
        self._schedule(self._loop.world.now_ns + self._family.delay_ns())

    def _schedule(self, time_ns: int) -> None:
        if self.status is None and (self._due_ns is None or time_ns < self._due_ns):
            self._turn.cancel()
            self._turn, self._due_ns = threads.Turn((self._take_turn,), self._context), time_ns
            self._loop.add_timer(time_ns, self._turn)

    def _take_turn(self) -> None:
        turn = Turn(self._loop.world.now_ns, self._signals, list(self._loop.machines), self._is_nudged)
        self._due_ns, self._signals, self._is_nudged, self.has_begun = None, [], False, True
        reply = Reply(turn, None, self._sockets.news())
        while (request := self._exchange(reply)) is not None:
            name, *args = request
            try:
                result, error = getattr(self, f"on_{name}")(*args), None
            except Exception as raised:  # noqa: BLE001
                result, error = None, raised
            if name == "rest" or self.status is not None:
                return
            reply = Reply(result, error, self._sockets.news())

    def _exchange(self, reply: Reply) -> Any:
        try:
            self._channel.send(reply)
            trouble = self._channel.watch(self._real_pid)
            if trouble is None and (request := self._channel.receive()) is not None:
                return request
        except BaseException:  # Such as Ctrl-C.
            self._has_forked = False
            self.end()
            raise
        self._has_forked = False  # It would not answer.
        what = f"{trouble} cannot be simulated" if trouble else "the real process has crashed or been killed"
        self.on_fail(what, False)
        return None

    # -- requests

    def on_rest(self, until_ns: int, has_nudged: bool) -> None:
        """End its turn."""
        self._schedule(until_ns)
        if has_nudged:
            self._family.nudge(self.life, self)

    def on_socket(self, *call: Any) -> Any:
        """Use a socket."""
        return self._sockets.call(*call)

    def on_meet(self, call: Call, stack: int, has_just_committed: bool) -> tuple[int, int]:
        """Let a fault strike before its call. Return the call's stall, and the end of the life's pause."""
        life = self.life
        own, life.has_just_committed = life.has_just_committed, has_just_committed
        stall_ns = self._loop.threads.meet(call, life, stack)
        life.has_just_committed = own
        return stall_ns, life.paused_until_ns

    def on_output(self, lines: list[str]) -> None:
        """Add to the log of the run."""
        output.add_lines(self.life.machine.name, lines)

    def on_record(self, fields: dict[str, Any]) -> None:
        """Pass on a record of `logging`."""
        self._family.records.add(fields)

    def on_error(self, text: str) -> None:
        """Note an error that `multiprocessing` has caught."""
        self._family.note_error(self, text)

    def on_new_pid(self) -> int:
        """Return the ID for a child of its own."""
        self._has_forked = True
        return self._family.new_pid()

    def on_kill(self, pid: int, number: int) -> bool:
        """Send a signal to a relative, and return whether that exists."""
        return self._family.kill(self.life, pid, number)

    def on_exit(self, status: int) -> None:
        """End it."""
        self.end(status)

    def on_fail(self, text: str, is_verdict: bool) -> None:
        """End it, and the run."""
        kind: Callable[[str], Exception] = AssertionError if is_verdict else RuntimeError
        self._loop.fail(kind(f"in a forked child of process {self.life.machine.name}: {text}"))
        self.end()
