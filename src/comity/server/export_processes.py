"""Runs the child processes that build RDB files, so that their work does not compete with the event loop."""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from comity.node.runtime.messages.export import (
    FILE_NAME,
    LENGTH_BYTES,
    NODE_STOPPING,
    FromProcess,
    Outcome,
    ToProcess,
    frame,
)
from comity.server.errors import SettingsError

MODULE = "comity.ops.export.node_process"
EXIT_TIMEOUT_S = 2.0
EXIT_POLL_S = 0.01
READ_BUFFER_BYTES = 1 << 20


def _spawn() -> tuple[subprocess.Popen[bytes], socket.socket, socket.socket]:
    """Start a process, and return it with the other ends of its standard input and output.

    `Popen` uses vfork. The event loop would use fork, whose handler in OpenBLAS never returns if a vector
    search is multiplying on another thread.
    """
    with ExitStack() as always, ExitStack() as on_failure:
        ends = []
        for _ in range(2):
            ours, theirs = socket.socketpair()
            ends.append((on_failure.enter_context(ours), always.enter_context(theirs)))
        (to_child, stdin), (from_child, stdout) = ends
        process = subprocess.Popen(  # noqa: S603  # The command is fixed.
            [sys.executable, "-P", "-m", MODULE],
            stdin=stdin.fileno(),
            stdout=stdout.fileno(),
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            start_new_session=True,
        )
        on_failure.pop_all()
    return process, to_child, from_child


class ChildProcess:
    """One export process. It exits when its standard input is closed, and so also when the node dies."""

    def __init__(self, receive: Callable[[FromProcess], None]) -> None:
        self._receive = receive
        self._unsent: list[bytes] = []
        self._input: asyncio.StreamWriter | None = None
        self._is_stopped = False
        self._is_cancelled = False

    def send(self, message: ToProcess) -> None:
        """Queue a message for the process."""
        if self._input is None:
            self._unsent.append(frame(message))
        elif not self._input.is_closing():
            self._input.write(frame(message))

    def stop(self) -> None:
        """Make the process remove its temporary files and exit."""
        self._is_stopped = True
        if self._input is not None:
            self._input.close()

    def cancel(self) -> None:
        """Stop the process because the node is stopping, so that its exit is not reported as a failure."""
        self._is_cancelled = True
        self.stop()

    async def run(self) -> None:
        """Start the process, and pass on its messages until it exits."""
        try:
            process, to_child, from_child = _spawn()
        except OSError as error:
            self._receive(Outcome(f"the export process could not be started: {error}"))
            return
        output, output_writer = await asyncio.open_connection(sock=from_child, limit=READ_BUFFER_BYTES)
        _, self._input = await asyncio.open_connection(sock=to_child)
        self._input.write(b"".join(self._unsent))
        if self._is_stopped:
            self.stop()
        with suppress(asyncio.IncompleteReadError, OSError, msgspec.MsgspecError):
            while True:
                size = int.from_bytes(await output.readexactly(LENGTH_BYTES), "big")
                self._receive(msgspec.msgpack.decode(await output.readexactly(size), type=FromProcess))
        self.stop()
        output_writer.close()
        while process.poll() is None:
            await asyncio.sleep(EXIT_POLL_S)
        failure = f"the export process exited with status {process.returncode}"
        # The node ignores this if the process has reported its own outcome.
        self._receive(Outcome(NODE_STOPPING if self._is_cancelled else failure))


class ExportProcesses:
    """The implementation of `ExportLauncher`. `deliver` runs a function as an input event of the node.

    Raises `SettingsError` if `directory` is given but cannot be written to.
    """

    def __init__(self, directory: str, deliver: Callable[[Callable[[], None]], None]) -> None:
        self.directory = os.path.abspath(directory) if directory else ""
        self.saved_s = 0
        self._deliver = deliver
        self._children: dict[asyncio.Task[None], ChildProcess] = {}
        if not directory:
            return
        if not (os.path.isdir(directory) and os.access(directory, os.W_OK | os.X_OK)):
            raise SettingsError(f"export_dir: {directory} is not a directory that this node can write to")
        with suppress(OSError):
            self.saved_s = int(Path(directory, FILE_NAME).stat().st_mtime)

    def launch(self, receive: Callable[[FromProcess], None]) -> ChildProcess:
        """Start a process, and pass its messages to `receive`."""
        child = ChildProcess(lambda message: self._deliver(partial(receive, message)))
        task = asyncio.get_running_loop().create_task(child.run())
        self._children[task] = child
        task.add_done_callback(self._children.pop)
        return child

    async def close(self) -> None:
        """Stop all processes, and wait briefly for them to exit."""
        for child in self._children.values():
            child.cancel()
        if self._children:
            await asyncio.wait(list(self._children), timeout=EXIT_TIMEOUT_S)
