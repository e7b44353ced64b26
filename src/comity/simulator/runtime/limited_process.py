"""A simulated node on which commands and disk reads take time.

A handler still runs at one virtual instant, but the event loop is then busy for as long as its work would
have taken. Its output leaves at the end of that time, and other events wait in order. Work on another thread
delays only its own completion.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heapreplace
from typing import Any, cast

from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.node.host import Host
from comity.node.runtime.turn import Envelope, Job, LongTask, Turn
from comity.simulator.runtime.environment import Environment
from comity.simulator.runtime.metered_engine import MeteredEngine
from comity.simulator.runtime.process import LONG_TASK_DELAYS_US, Process
from comity.store.engines import Engine
from comity.store.machine.state_machine import ReadStop
from comity.store.payloads.batches import Answer
from comity.units import MICROSECOND_NS

THREADS = 32
"""The number of tasks whose reads overlap."""


class LimitedProcess(Process):
    """A `Process` with the limits of `Settings.hardware`."""

    def __init__(self, environment: Environment, number: int) -> None:
        super().__init__(environment, number)
        assert self.case.settings.hardware is not None
        self._hardware = self.case.settings.hardware
        self._spent_ns = 0
        """The cost so far of the handler or task that is running."""
        self._is_in_handler = False
        self._waiting: deque[Callable[[], None]] = deque()
        self._output: list[Turn] = []
        """What leaves when the event loop is no longer busy."""
        self._threads_free_ns = [0] * THREADS
        """A heap of the times at which the threads finish their tasks."""
        self._job_ns: dict[int, int] = {}
        """The time that each storage job in progress spends on reads."""
        self._unread: dict[int, bytearray] = {}
        """The bytes in each client's socket."""

    def crash(self, why: str = "crash") -> None:
        self.is_busy = False
        self._threads_free_ns = [0] * THREADS
        for pending in (self._waiting, self._output, self._job_ns, self._unread):
            pending.clear()
        super().crash(why)

    # -- costs

    def _charge(self, cost_us: int) -> None:
        self._spent_ns += cost_us * MICROSECOND_NS

    def _measure[Result](self, work: Callable[[], Result]) -> tuple[Result, int]:
        """Run `work`, and return its result and its cost in nanoseconds, which the caller does not pay."""
        outer_ns, self._spent_ns = self._spent_ns, 0
        try:
            return work(), self._spent_ns
        finally:
            self._spent_ns = outer_ns

    def _connect(self, host: Host) -> None:
        super()._connect(host)
        host.context.allow_long_turns(self._send_within_turn, self._clock_within_turn)

    def _clock_within_turn(self) -> int:
        return self.clock.monotonic(self.world.now_ns + self._spent_ns)

    def _send_within_turn(self, peers: Sequence[int], envelope: Envelope) -> None:
        def send(generation: int) -> None:
            for peer in peers if generation == self.generation else ():
                self._send(peer, [envelope])

        self.world.after(self._spent_ns, send, self.generation)

    def _open_engine(self) -> Engine:
        on_read = partial(self._charge, self._hardware.read_us)
        return cast("Engine", MeteredEngine(super()._open_engine(), on_read))

    def _watch_replica(self, group: Replica) -> None:
        super()._watch_replica(group)
        if not isinstance(group, LogReplica) or "try_read" in vars(group.machine):
            return
        machine, command_us = group.machine, self._hardware.command_us
        apply, read = machine.apply, machine.try_read

        def charged_apply(index: int, term: int, payload: bytes) -> list[Answer]:
            answers = apply(index, term, payload)
            self._charge(machine.last_entry_command_count * command_us)
            return answers

        def charged_read(*arguments: Any, **options: Any) -> tuple[list[bytes], ReadStop | None]:
            replies, stop = read(*arguments, **options)
            self._charge(len(replies) * command_us)
            return replies, stop

        vars(machine).update(apply=charged_apply, try_read=charged_read)

    # -- the event loop

    def _on_loop(self, handler: Callable[..., None], *arguments: Any) -> None:
        """Call `handler` as soon as the event loop is free."""
        if self._is_in_handler:
            handler(*arguments)
        else:
            self._waiting.append(partial(handler, *arguments))
            self._run_waiting()

    def _run_waiting(self) -> None:
        while self._waiting and not self.is_busy:
            generation, self._is_in_handler = self.generation, True
            _, cost_ns = self._measure(self._waiting.popleft())
            self._is_in_handler = False
            if cost_ns and generation == self.generation:
                self.is_busy = True
                self.world.after(cost_ns, self._on_free, generation)

    def _on_free(self, generation: int) -> None:
        if generation == self.generation:
            output, self._output, self.is_busy = self._output, [], False
            self._waiting.extendleft(partial(self._perform_effects, turn) for turn in reversed(output))
            self._run_waiting()

    def _perform_effects(self, turn: Turn) -> None:
        if self._spent_ns and self.host is not None and not self.host.stopped:
            self._output.append(turn)
            return
        super()._perform_effects(turn)
        for connection in turn.resume:
            self._read_soon(connection)

    def deliver(self, generation: int, action: Callable[..., object], *arguments: Any) -> None:
        self._on_loop(super().deliver, generation, action, *arguments)

    def frame_arrived(self, generation: int, source: int, envelopes: Sequence[Envelope]) -> None:
        self._on_loop(super().frame_arrived, generation, source, envelopes)

    def _turn(self, generation: int) -> None:
        self._on_loop(super()._turn, generation)

    def _wake(self) -> None:
        self._on_loop(super()._wake)

    def _on_write_finished(self, generation: int) -> None:
        self._on_loop(super()._on_write_finished, generation)

    # -- client sockets

    def client_bytes_arrived(self, generation: int, connection: int, data: bytes) -> None:
        if not self._hardware.socket_read_bytes:
            self._on_loop(super().client_bytes_arrived, generation, connection, data)
        elif connection in self._unread:
            self._unread[connection] += data
        elif generation == self.generation:
            self._unread[connection] = bytearray(data)
            self._on_loop(self._read_socket, connection)

    def _read_soon(self, connection: int) -> None:
        if connection in self._unread:
            self.world.after(self._loop_us[1] * MICROSECOND_NS, self._on_loop, self._read_socket, connection)

    def _read_socket(self, connection: int) -> None:
        """Pass the node some bytes of a client, unless it has paused that connection."""
        state = self.host.clients.connections.get(connection) if self.host else None
        if connection not in self._unread or (state is not None and state.input.paused):
            return
        unread, size = self._unread.pop(connection), self._hardware.socket_read_bytes
        if len(unread) > size:
            self._unread[connection] = unread[size:]
        super().client_bytes_arrived(self.generation, connection, bytes(unread[:size]))
        self._read_soon(connection)

    # -- other threads

    def _begin_task(self, number: int, work: Callable[[], object]) -> None:
        # The state may change both before a task reads it, and before the node learns the result.
        delays_us = LONG_TASK_DELAYS_US if isinstance(work, LongTask) else self._loop_us
        delay_ns = self.stream.pick(delays_us) * MICROSECOND_NS
        self.world.after(delay_ns, self._run_task, self.generation, number, work)

    def _run_task(self, generation: int, number: int, work: Callable[[], object]) -> None:
        if generation == self.generation and self.host is not None:
            _, cost_ns = self._measure(work)
            done_ns = max(self.world.now_ns, self._threads_free_ns[0]) + cost_ns
            heapreplace(self._threads_free_ns, done_ns)
            self.world.at(done_ns, self.deliver, generation, self.host.on_task_done, number)

    def _run_job(self, job: Job) -> bool:
        has_succeeded, self._job_ns[job.number] = self._measure(partial(super()._run_job, job))
        return has_succeeded

    def _report_job(self, generation: int, job: Job) -> None:
        self.world.after(self._job_ns.pop(job.number), super()._report_job, generation, job)
