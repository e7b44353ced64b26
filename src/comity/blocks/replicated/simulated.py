"""Runs a copy in the virtual time of a `SimulatedCluster`. It works whenever that time passes."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import hiredis

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.copy import Copy
from comity.blocks.replicated.stream import Pause
from comity.formats.calls import Command, CommandError, IndeterminateError, encode_command, error_of
from comity.simulator.workloads.connection import RespConnection
from comity.units import SECOND_NS

if TYPE_CHECKING:
    from comity.blocks.cluster import SimulatedClient, SimulatedCluster

REPLY_TIMEOUT_S = 10.0
MAX_WAIT_S = 1e6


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
            self._cluster.run_until(self.done, timeout or MAX_WAIT_S)
        return super().exception(0)


class SimulatedDriver(RespConnection):
    """Executes the steps of a copy over a connection of its own. Not thread-safe."""

    def __init__(
        self, new_copy: Callable[[bytes, Callable[[], float]], Copy], client: SimulatedClient
    ) -> None:
        super().__init__(client.cluster._cluster, client.node)  # noqa: SLF001
        self._simulation = client.cluster
        self.copy = new_copy(b"%d" % self.cluster.new_connection(None), lambda: client.cluster.now_s)
        self._steps = self.copy.run()
        self._step: Command | Pause | None = Pause(0, is_idle=True)
        """What the copy waits for; None while it runs, and after it has stopped."""
        self._step_count = 0
        self._resume_after(0, None)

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
            call.future.exception(max(call.deadline_s - self.copy.clock(), 0.001))
        except TimeoutError:
            self.copy.time_out(call)
        return call.future.result()

    def stop(self) -> None:
        """Stop the copy at once, as if its process had crashed."""
        self.copy.close()
        if self._step is not None:
            self._step = None
            self._step_count += 1
            self._steps.close()
            self.copy.reject_waiting_calls()  # The generator may not have started.
        self.close()

    def received(self, connection: int, data: bytes) -> None:
        if connection == self.connection:
            for reply in self.parse_replies(data):
                self._resume(self._step_count, reply)

    def disconnected(self) -> None:
        self.connection = 0
        if self._step is not None and not isinstance(self._step, Pause):
            self._resume_after(0, IndeterminateError(f"INDETERMINATE node {self.node} did not reply"))

    def _resume_after(self, seconds: float, reply: object) -> None:
        self.cluster.world.after(round(seconds * SECOND_NS), self._resume, self._step_count, reply)

    def _resume(self, step_count: int, reply: object) -> None:
        if step_count != self._step_count:
            return
        self._step, self._step_count = None, step_count + 1
        with suppress(StopIteration):
            step = self._steps.throw(reply) if isinstance(reply, CommandError) else self._steps.send(reply)
            self._step = step
            if isinstance(step, Pause):
                self._resume_after(step.seconds, None)
            else:
                self._send(step)

    def _send(self, command: Command) -> None:
        if not self.connection:
            if not self.node_is_listening:
                self._resume_after(0, CommandError(f"CLUSTERDOWN node {self.node} is down"))
                return
            self.open("127.0.0.1:1")
            self._reader = hiredis.Reader(replyError=error_of)
        self._simulation._history.leave_out(command, "a replicated object")  # noqa: SLF001
        self.write(encode_command(command))
        self.cluster.world.after(round(REPLY_TIMEOUT_S * SECOND_NS), self._give_up, self._step_count)

    def _give_up(self, step_count: int) -> None:
        if step_count == self._step_count:
            self.close()
