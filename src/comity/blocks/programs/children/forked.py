"""Turns the copy of the simulation in a forked child into a simulation of that child alone.

It keeps its own loop, so it may use threads, tasks and signals. Its sockets, its log and the passing of time
are requests to the parent.
"""

import copy
import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn, TextIO

from comity.blocks.programs.children.channels import Channel, Reply, Turn
from comity.blocks.programs.children.remote_sockets import BorrowedSockets
from comity.blocks.programs.core.callbacks import is_verdict
from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.net.descriptors import Descriptor
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process import output
from comity.blocks.programs.process.lives import Life, Machine
from comity.simulator.runtime.event_loop import EventLoop
from comity.system.forks import never_destroy
from comity.units import SECOND_NS

LONGEST_REST_NS = SECOND_NS
"""A write to a pipe nudges the relatives, except through a file object. They notice that one this late."""


class Parent:
    """The child's side of the channel. `on_nudge` and `end_children` are for children of its own."""

    def __init__(
        self,
        loop: NetworkLoop,
        substitutes: Substitutes,
        channel: Channel,
        *,
        streams: tuple[TextIO, ...],
        on_nudge: Callable[[], None],
        end_children: Callable[[], None],
    ) -> None:
        self._loop, self._life, self._substitutes, self.channel = loop, loop.life, substitutes, channel
        self._streams, self._on_nudge, self._end_children = streams, on_nudge, end_children
        self._sockets = BorrowedSockets(lambda *call: self.ask("socket", *call))
        self.is_dismissed = False
        """Whether requests are dropped, because the channel is not the caller's to use."""
        self.has_nudged = False
        """Whether it has used a pipe or a semaphore in this turn."""

    # -- requests

    def ask(self, *request: Any) -> Any:
        """Call `Child.on_...` in the parent."""
        if self.is_dismissed:
            return None
        self.channel.send(request)
        return self.await_reply()

    def await_reply(self) -> Any:
        """Return the parent's next result, or end if the parent says so or is gone."""
        reply: Reply | None = self.channel.receive()
        if reply is None:
            self.is_dismissed = True
            try:
                self._end_children()
            finally:
                with self._substitutes.suspended():
                    os._exit(1)
        self._sockets.update(reply.sockets)
        if reply.error is not None:
            raise reply.error
        return reply.result

    def leave(self, status: int) -> NoReturn:
        """End with a status as `os.waitpid` tells it. An error that has failed the run comes first."""
        self._flush()
        if self._loop.failure is None:
            self._loop.report_unretrieved()
        error = self._loop.failure
        if error is None:
            self.ask("exit", status)
        elif isinstance(error, SystemExit):
            self.ask("exit", (error.code & 0xFF if isinstance(error.code, int) else 1) << 8)
        else:
            self.ask("fail", f"{error}\n{''.join(traceback.format_exception(error))}", is_verdict(error))
        raise AssertionError("the parent has answered a last request")

    def _flush(self) -> None:
        for stream in self._streams:
            with suppress(OSError, ValueError):
                stream.flush()

    def _meet(self, call: Call, life: Life, stack: int) -> int:
        stall_ns, life.paused_until_ns = self.ask("meet", call, stack, life.has_just_committed)
        life.has_just_committed &= call is not Call.SEND
        return int(stall_ns)

    def _run_until(self, world: EventLoop, time_ns: int) -> None:
        """Let time pass, but return early if something has happened, and late after a pause."""
        if time_ns <= world.now_ns:
            EventLoop.run_until(world, time_ns)
            return
        self._flush()
        has_nudged, self.has_nudged = self.has_nudged, False
        until_ns = min(time_ns, world.next_event_ns, world.now_ns + LONGEST_REST_NS)
        turn: Turn = self.ask("rest", until_ns, has_nudged)
        self._life.pause_until(0)  # It would have no turn otherwise.
        EventLoop.run_until(world, turn.now_ns)
        for name in turn.hosts[len(self._loop.machines) :]:
            self._loop.machines[name] = Machine(name)
        for number in turn.signals:
            self._life.signals.send(number)
        if turn.is_nudged:
            self._on_nudge()
        self._sockets.notify()

    # -- after the fork

    def take_over(self, inherited: list[Descriptor]) -> None:
        """Leave only the calling thread, with the sockets that it has inherited, and start a loop for it."""
        loop, life, thread = self._loop, self._life, threading.current_thread()
        is_main = life.signals.main_thread is thread
        gc.freeze()  # The garbage of other processes is not for it to finalize.
        self._forget_others()
        for each in inherited:
            self._sockets.adopt(each, each.number)
            each.is_closed, life.resources[each] = False, each.close
            if not each.users:  # It was in the thread-local data of another thread.
                each.close()
        loop.descriptors.on_open = self._sockets.open
        life.signals.start_in_child(thread)
        life.signals.on_fatal = self.leave
        loop.threads.meet = self._meet  # type: ignore[method-assign]
        output.divert(lambda lines: self.ask("output", lines))

        def is_needed() -> bool:
            return loop.failure is None and not life.is_over and (is_main or thread in loop.threads.strands)

        def drive() -> None:
            try:
                loop.run_while(is_needed, sys.maxsize)
            except BaseException as error:  # noqa: BLE001
                loop.fail(error)
            self.leave(0)

        loop.go_on_alone(drive)

    def _forget_others(self) -> None:
        """Drop what belongs to other threads and processes. Nothing is freed, so no finalizer runs."""
        life, world, run_until = self._life, self._loop.world, self._run_until
        never_destroy((copy.copy(world), copy.copy(life), copy.copy(self._loop), list(self._loop.ready)))
        for each in list(self._loop.descriptors.by_number.values()):
            each.watchers, each.is_closed = {}, True
        life.endings, life.resources, life.idle_loops, life.traps = {}, {}, {}, []
        life.is_blocked = False
        life.tasks = dict.fromkeys(list(life.tasks)[:1])  # The first one awaits the main thread.
        life.generators = type(life.generators)()

        class ChildWorld(EventLoop):
            __slots__ = ()

            def run_until(self, time_ns: int) -> None:
                run_until(self, time_ns)

        now_ns = world.now_ns
        EventLoop.__init__(world)
        world.__class__, world.now_ns = ChildWorld, now_ns  # In place, because many objects refer to it.


def ignore_real_signals() -> None:
    """Leave Ctrl-C to the test's process, which ends the child."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
