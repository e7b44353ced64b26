"""Runs coroutines in the virtual time of a `SimulatedCluster`. They work whenever that time passes.

During `run_async` they are ordinary tasks or threads of the process that has started them.
"""

import asyncio
import math
import random
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast

import hiredis

from comity.blocks._cluster_history import CommandHistory
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.net.ports import NODE_PORTS
from comity.blocks.programs.process.lives import Life, current_life
from comity.client.runtimes import PATIENCE_S, Flag, Runtime
from comity.formats.calls import (
    Argument,
    CommandError,
    IndeterminateError,
    encode_command,
    error_of,
)
from comity.pooling.blocking import run_blocking
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.workloads.connection import RespConnection
from comity.units import MILLISECOND_NS, SECOND_NS

_IS_BLOCKING = ContextVar("comity_is_blocking", default=False)
"""Whether the running coroutine is the body of a synchronous method, on a thread of a program."""


def _loop_of(life: Life) -> NetworkLoop:
    return cast("NetworkLoop", life.loop)


class _VirtualFlag:
    def __init__(self, runtime: SimulatedRuntime) -> None:
        self._runtime = runtime
        self._is_set = False
        self.waiters: list[Callable[[], None]] = []

    def set(self) -> None:
        self._is_set = True
        for wake in self.waiters:
            wake()

    def is_set(self) -> bool:
        return self._is_set

    async def wait(self, timeout_s: float | None) -> bool:
        if self._is_set:
            return True
        if (life := self._runtime.life) is None:
            await _Wait(self, math.inf if timeout_s is None else max(timeout_s, 0))
            return self._is_set
        if _IS_BLOCKING.get():
            return _loop_of(life).threads.wait(self.is_set, timeout_s)
        woken = asyncio.Event()
        self.waiters.append(woken.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await woken.wait()
        finally:
            self.waiters.remove(woken.set)
        return self._is_set


@dataclass
class _Wait:
    """What a suspended task waits for."""

    flag: _VirtualFlag
    timeout_s: float

    def __await__(self) -> Generator[_Wait]:
        yield self


class _Task:
    """A coroutine that the simulator's events resume. In the background, its error ends the simulation."""

    def __init__(self, runtime: SimulatedRuntime, work: Coroutine[Any, Any, Any], is_awaited: bool) -> None:
        self._runtime, self._work, self._is_awaited = runtime, work, is_awaited
        self._wait: _Wait | None = None
        self._result: Any = None
        self._error: BaseException | None = None
        self.is_done = False
        self._wake()

    def __del__(self) -> None:
        self._work.close()  # A simulation may end before the task has started.

    def result(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._result

    def step(self, thrown: BaseException | None = None) -> None:
        if self.is_done:
            return
        if self._wait is not None:
            self._wait.flag.waiters.remove(self._wake)
            self._wait = None
        self._runtime.steps_in_progress += 1
        try:
            self._wait = wait = self._work.send(None) if thrown is None else self._work.throw(thrown)
        except StopIteration as end:
            self.is_done, self._result = True, end.value
        except BaseException as error:
            self.is_done, self._error = True, error
            if not self._is_awaited:
                raise
        else:
            wait.flag.waiters.append(self._wake)
            if wait.timeout_s < math.inf:
                self._runtime.world.after(math.ceil(wait.timeout_s * SECOND_NS), self._resume, wait)
        finally:
            self._runtime.steps_in_progress -= 1

    def _wake(self) -> None:
        self._runtime.world.after(0, self._resume, self._wait)

    def _resume(self, wait: _Wait | None) -> None:
        runtime = self._runtime
        if wait is not self._wait or runtime.has_crashed:
            return
        if runtime.world.now_ns < runtime.paused_until_ns:
            runtime.world.at(runtime.paused_until_ns, self._resume, wait)
        else:
            self.step()


class _Request(RespConnection):
    """One command on its own connection."""

    def __init__(self, cluster: Cluster, node: int, request: bytes, ended: Flag) -> None:
        super().__init__(cluster, node)
        if not self.node_is_listening:
            raise CommandError(f"CLUSTERDOWN node {node} is down")
        self.ended = ended
        self.reply: Any = IndeterminateError(f"INDETERMINATE node {node} did not reply")
        self.open("127.0.0.1:1")
        self._reader = hiredis.Reader(replyError=error_of)
        self.write(request)

    def received(self, connection: int, data: bytes) -> None:
        for reply in self.parse_replies(data):
            self.reply = reply
            self.ended.set()

    def disconnected(self) -> None:
        self.connection = 0
        self.ended.set()


async def _exchange(node: int, request: bytes, patience_s: float) -> Any:
    """Return the reply to one command, sent through the network of a program's processes."""
    parser, writer = hiredis.Reader(replyError=error_of), None
    with suppress(OSError):  # A timeout is one too.
        try:
            async with asyncio.timeout(patience_s):
                reader, writer = await asyncio.open_connection(
                    f"node{node}", NODE_PORTS[0], minds_history=True
                )
                writer.write(request)
                while data := await reader.read(1 << 16):
                    parser.feed(data)
                    if (reply := parser.gets()) is not False:
                        return reply
        finally:
            if writer is not None:
                writer.close()
    return _without_reply(node, was_sent=writer is not None)


def _exchange_blocking(loop: NetworkLoop, node: int, request: bytes, patience_s: float) -> Any:
    """`_exchange` for a thread."""
    parser, was_sent, end_s = hiredis.Reader(replyError=error_of), False, loop.time() + patience_s
    with suppress(OSError), loop.new_socket() as stream:
        descriptor = stream.descriptor
        descriptor.connect((f"node{node}", NODE_PORTS[0]), is_recorded=True)
        loop.threads.wait(lambda: not descriptor.is_connecting, patience_s)
        if was_sent := descriptor.connection is not None:
            stream.settimeout(max(0.0, end_s - loop.time()))
            stream.sendall(request)
            while data := stream.recv(1 << 16):
                parser.feed(data)
                if (reply := parser.gets()) is not False:
                    return reply
                stream.settimeout(max(0.0, end_s - loop.time()))
    return _without_reply(node, was_sent=was_sent)


def _without_reply(node: int, *, was_sent: bool) -> CommandError:
    if not was_sent:
        return CommandError(f"CLUSTERDOWN node {node} cannot be reached")
    return IndeterminateError(f"INDETERMINATE node {node} did not reply")


class SimulatedRuntime(Runtime):
    """The process of one simulated client. Not thread-safe."""

    def __init__(self, cluster: Cluster, history: CommandHistory, node: int) -> None:
        self._cluster, self._history, self._node = cluster, history, node
        self._name = f"client-{cluster.new_connection(None)}"
        self._random = random.Random(f"{cluster.case.seed} {self._name}")
        self.world = cluster.world
        self.paused_until_ns = 0
        self.has_crashed = False
        self.steps_in_progress = 0

    @property
    def life(self) -> Life | None:
        """The process of `run_async` whose task or thread is the caller, if any."""
        life = None if self.steps_in_progress else current_life()
        if life is not None and life.loop.world is not self.world:
            raise RuntimeError("this client belongs to another cluster than the one in run_async")
        return life

    def pause(self, seconds: float) -> None:
        """Freeze all tasks without stopping the clock."""
        self.paused_until_ns = self.world.now_ns + round(seconds * SECOND_NS)

    def crash(self) -> None:
        """Never run a task again."""
        self.has_crashed = True

    def now_s(self) -> float:
        return self.world.now_ns / SECOND_NS

    def new_id(self) -> str:
        return self._random.randbytes(8).hex()

    def process_name(self) -> str:
        return self._name

    def uniform(self, low: float, high: float) -> float:
        return self._random.uniform(low, high)

    def scope(self) -> tuple[object, ...]:
        return self, self.life, _IS_BLOCKING.get()

    def flag(self) -> Flag:
        return _VirtualFlag(self)

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        if (life := self.life) is None:
            _Task(self, work, is_awaited=False)
            return

        def report(task: asyncio.Task[object]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                life.loop.fail(error)

        def run_thread() -> None:
            try:
                self.run(work)
            except Exception as error:  # noqa: BLE001
                life.loop.fail(error)

        if _IS_BLOCKING.get():
            threading.Thread(target=run_thread, name="comity-lease", daemon=True).start()
        else:
            asyncio.create_task(work).add_done_callback(report)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        if (life := self.life) is not None:
            if _loop_of(life).threads.current is None:
                work.close()
                raise RuntimeError("in a coroutine, use the asyncio form, such as AsyncLock for Lock")
            token = _IS_BLOCKING.set(True)
            try:
                return run_blocking(work)
            finally:
                _IS_BLOCKING.reset(token)
        task = _Task(self, work, is_awaited=True)
        while not task.is_done:
            self._advance()
        result: T = task.result()
        return result

    async def arun[T](self, work: Coroutine[Any, Any, T]) -> T:
        if self.life is not None:
            return await work
        task = _Task(self, work, is_awaited=True)
        while not task.is_done:
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as error:
                task.step(error)  # It raises the error once it has cleaned up.
                if task.is_done:
                    raise
            self._advance()
        result: T = task.result()
        return result

    async def execute(self, *command: Argument, patience_s: float = PATIENCE_S) -> Any:
        encoded, life = encode_command(command), self.life
        request = None if life else _Request(self._cluster, self._node, encoded, self.flag())
        if command[0] in ("EVAL", b"EVAL"):
            self._history.leave_out(command, "a lease")
        if request is not None:
            reply = await self._reply_to(request, patience_s)
        elif life is not None and _IS_BLOCKING.get():
            reply = _exchange_blocking(_loop_of(life), self._node, encoded, patience_s)
        else:
            reply = await _exchange(self._node, encoded, patience_s)
        if isinstance(reply, CommandError):
            raise reply
        return reply

    async def _reply_to(self, request: _Request, patience_s: float) -> Any:
        # No `finally`: the garbage collector would run it for a crashed task, at a time that no seed decides.
        try:
            await request.ended.wait(patience_s)
        except asyncio.CancelledError:
            request.close()
            raise
        request.close()
        return request.reply

    def _advance(self) -> None:
        if self.has_crashed:
            raise RuntimeError("this simulated client has crashed")
        self.world.run_until(self.world.now_ns + MILLISECOND_NS)
