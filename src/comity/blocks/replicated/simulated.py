"""Runs a copy in the virtual time of a `SimulatedCluster`. It works whenever that time passes.

A copy that a process of `run_async` has created is paused, cut off and ended with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, cast

import hiredis

from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process.lives import current_life
from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.protocol.copy import CLOSE_S, Copy
from comity.blocks.replicated.protocol.entries import Join
from comity.blocks.replicated.protocol.local import Host
from comity.blocks.replicated.protocol.stream import Pause
from comity.formats.calls import Command, CommandError, IndeterminateError, encode_command, error_of
from comity.simulator.workloads.connection import RespConnection
from comity.units import SECOND_NS

if TYPE_CHECKING:
    from comity.blocks.cluster import SimulatedClient, SimulatedCluster

REPLY_TIMEOUT_S = 10.0
MAX_WAIT_S = 1e6
TASK_TURN_S = 0.005
"""The virtual time that an asyncio task lets pass before the other tasks run."""
RECHECK_S = 0.02
"""How often a copy looks whether its process is still paused or cut off."""


class _VirtualFuture(Future[Any]):
    """A future that lets virtual time pass while it is waited for."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__()
        self._cluster = cluster

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if timeout != 0:
            self._cluster._wait_until(self.done, timeout or MAX_WAIT_S)  # noqa: SLF001
        return super().exception(0)


class SimulatedDriver(RespConnection):
    """Executes the steps of a copy over a connection of its own. Not thread-safe."""

    def __init__(self, new_copy: Callable[[Host], Copy], client: SimulatedClient) -> None:
        super().__init__(client.cluster._cluster, client.node)  # noqa: SLF001
        self._simulation = client.cluster
        self.caller, self.process = b"%d" % self.cluster.new_connection(None), ""
        self.copy = new_copy(self)
        self.history = client.cluster._history.of_object(self.copy.key)  # noqa: SLF001
        self._context = Context()
        """As on a thread, methods do not see the caller's context variables, such as that of `decimal`."""
        self._steps = self.copy.run()
        self._step: Command | Pause | None = Pause(0, is_idle=True)
        """What the copy waits for; None while it runs, and after it has stopped."""
        self._step_count = 0
        self._life = current_life()
        if self._life is not None:
            self._life.resources[self] = self.abort
        self._resume_after(0, None)

    def now_s(self) -> float:
        """Return the virtual time."""
        return self._simulation.now_s

    def has_exited(self, join: Join) -> bool:
        """Return False, as for copies on different machines."""
        return False

    def in_background(self, work: Callable[[], None]) -> None:
        """Run `work`, which takes no virtual time."""
        work()

    def new_future(self) -> Future[Any]:
        """Return the future for a call."""
        return _VirtualFuture(self._simulation)

    def wake(self) -> None:
        """End an idle pause."""
        if isinstance(self._step, Pause) and self._step.is_idle:
            self._resume_after(0, None)

    def wait(self, call: Call) -> Any:
        """Return the result of a call, and let time pass for it until its deadline."""
        if self._step is None:
            call.abandon("a method or callback of a replicated object cannot wait for it", RuntimeError)
        try:
            call.future.exception(min(max(call.deadline_s - self.copy.clock(), 0.001), MAX_WAIT_S))
        except TimeoutError:
            self.copy.time_out(call)
        return call.future.result()

    async def finish(self, call: Call) -> None:
        """Let time pass and other tasks run until a call has an outcome, at the latest at its deadline."""
        if current_life() is not None:
            done = asyncio.Event()
            call.future.add_done_callback(lambda _: done.set())
            try:
                async with asyncio.timeout(call.deadline_s - self.copy.clock()):
                    await done.wait()
            except TimeoutError:
                self.copy.time_out(call)
        while not call.future.done():
            await asyncio.sleep(0)
            with suppress(TimeoutError):
                call.future.exception(TASK_TURN_S)
            if self.now_s() >= call.deadline_s:
                self.copy.time_out(call)

    def stop(self) -> None:
        """Close the copy, and let time pass for its snapshot. If its node is down, it has crashed too."""
        with self._stopping() as is_over:
            self._simulation._wait_until(is_over, 2 * CLOSE_S)  # noqa: SLF001

    async def astop(self) -> None:
        """Like `stop`, but during `run_async` other tasks run meanwhile."""
        if current_life() is None:
            self.stop()
            return
        with self._stopping() as is_over:
            while not is_over():
                await asyncio.sleep(TASK_TURN_S)

    @contextmanager
    def _stopping(self) -> Iterator[Callable[[], bool]]:
        """Yield the condition that the caller has to wait for."""
        copy, began_s = self.copy, self.now_s()
        copy.close()
        if self._step is None:  # It has ended, or a callback of its own closes it.
            yield lambda: True
            return
        if self.node_is_listening:
            copy.reject_waiting_calls()
            self.wake()
            yield lambda: self._step is None or self.now_s() > max(began_s, copy.answered_s) + copy.patience_s
            copy.give_up("the store does not answer")
        else:
            yield lambda: True
        self.abort()

    def abort(self) -> None:
        """Stop the copy at once, as if its process had crashed."""
        self.copy.abort()
        if self._life is not None:
            self._life.resources.pop(self, None)
        if self._step is not None:
            self._step = None
            self._step_count += 1
            self._steps.close()
            self.copy.reject_waiting_calls()  # The generator may not have started.
        self.close()

    def received(self, connection: int, data: bytes) -> None:
        if connection == self.connection:
            for reply in self.parse_replies(data):
                if not self._loses_reply():
                    self._arrive(self._step_count, reply)

    def _loses_reply(self) -> bool:
        if self._life is None:
            return False
        links = cast("NetworkLoop", self._life.loop).links
        silence_ns = links.lose_reply(f"node{self.node}", self._life.machine.name)
        if silence_ns is not None:
            self.cluster.world.after(silence_ns, self._give_up, self._step_count)
        return silence_ns is not None

    @property
    def _is_cut_off(self) -> bool:
        return self._life is not None and self._life.machine.cuts > 0

    def _arrive(self, step_count: int, reply: object) -> None:
        if self._is_cut_off and step_count == self._step_count:
            self.cluster.world.after(round(RECHECK_S * SECOND_NS), self._arrive, step_count, reply)
        else:
            self._resume(step_count, reply)

    def disconnected(self) -> None:
        self.connection = 0
        if self._step is not None and not isinstance(self._step, Pause):
            self._resume_after(0, IndeterminateError(f"INDETERMINATE node {self.node} did not reply"))

    def _resume_after(self, seconds: float, reply: object) -> None:
        self.cluster.world.after(round(seconds * SECOND_NS), self._resume, self._step_count, reply)

    def _resume(self, step_count: int, reply: object) -> None:
        if step_count != self._step_count:
            return
        if self._life is not None and self._life.is_paused:
            self._resume_after(RECHECK_S, reply)
            return
        self._step, self._step_count = None, step_count + 1
        resume: Callable[[Any], Command | Pause] = self._steps.send
        if isinstance(reply, CommandError):
            resume = self._steps.throw
        try:
            step = self._context.run(resume, reply)
        except StopIteration:
            self.close()
            return
        self._step = step
        if isinstance(step, Pause):
            self._resume_after(0 if step.is_idle and self.copy.inbox else step.seconds, None)
        else:
            self._send(step)

    def _send(self, command: Command) -> None:
        if self._is_cut_off:
            self._resume_after(0, CommandError(f"CLUSTERDOWN node {self.node} cannot be reached"))
            return
        if not self.connection:
            if not self.node_is_listening:
                self._resume_after(0, CommandError(f"CLUSTERDOWN node {self.node} is down"))
                return
            self.open("127.0.0.1:1")
            self._reader = hiredis.Reader(replyError=error_of)
        self.write(encode_command(command))
        self.cluster.world.after(round(REPLY_TIMEOUT_S * SECOND_NS), self._give_up, self._step_count)

    def _give_up(self, step_count: int) -> None:
        if step_count == self._step_count:
            self.close()
