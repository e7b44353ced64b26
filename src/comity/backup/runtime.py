"""The clocks, threads, randomness and local files of a backup process. The simulator has its own.

The other two ways out of the process are `node_client.Nodes` and `targets.Target`.
"""

import fcntl
import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from comity.backup.transfer_pool import TransferPool
from comity.node.runtime.messages.backup import Progress
from comity.system.calls import is_running
from comity.system.files import replace_file


class Event(Protocol):
    """A flag for which threads can wait, like `threading.Event`."""

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def is_set(self) -> bool: ...

    def wait(self, timeout_s: float, /) -> bool: ...


class Files:
    """The local disk. Its methods raise `OSError`."""

    def lock(self, directory: Path) -> Callable[[], None]:
        """Create and lock a directory, and return what unlocks it. Raise `BlockingIOError` if it is taken."""
        directory.mkdir(0o700, parents=True, exist_ok=True)
        file = (directory / "lock").open("w")
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return file.close

    def sizes(self, directory: Path) -> dict[str, int]:
        """Return the size of each file, by name."""
        return {file.name: file.stat().st_size for file in directory.iterdir() if file.is_file()}

    def read(self, path: Path) -> bytes:
        """Return the content of a file."""
        return path.read_bytes()

    def write(self, path: Path, data: bytes) -> None:
        """Write a file, which a power cut may lose or truncate."""
        path.write_bytes(data)

    def replace(self, path: Path, data: bytes) -> None:
        """Write a file atomically and durably."""
        replace_file(path, data)

    def remove(self, path: Path) -> None:
        """Delete a file."""
        path.unlink()


class Runtime:
    """The operating system."""

    files = Files()

    def now_s(self) -> float:
        """Return the monotonic time."""
        return time.monotonic()

    def host_ms(self) -> int:
        """Return the Unix time by this machine's clock."""
        return time.time_ns() // 1_000_000

    def sleep(self, seconds: float) -> None:
        """Pause the calling thread."""
        time.sleep(seconds)

    def start(self, work: Callable[[], object], name: str | None = None) -> None:
        """Run `work` on a thread that does not keep the process alive."""
        threading.Thread(target=work, name=name, daemon=True).start()

    def event(self) -> Event:
        """Return a new event."""
        return threading.Event()

    def lock(self) -> AbstractContextManager[object]:
        """Return a new mutex."""
        return threading.Lock()

    def pool(self) -> Executor:
        """Return a new pool for concurrent requests to the target."""
        return TransferPool()

    def random_below(self, bound: int) -> int:
        """Return a random number that is less than `bound`."""
        return secrets.randbelow(bound)

    def warn(self, text: str) -> None:
        """Log a warning."""
        logging.getLogger("comity").warning(text)

    def process_name(self) -> str:
        """Return this process's `Progress.process`."""
        return f"{os.getpid()} on {socket.gethostname()}"

    def may_be_running(self, process: str) -> bool:
        """Return False if the process of a `Progress` is known to have ended."""
        named = Progress(process=process)
        if named.host == socket.gethostname() and named.pid is not None:
            return named.pid != os.getpid() and is_running(named.pid)
        return bool(process)

    def memory_reclaimer(self) -> Callable[[float], object]:
        """Return a function that frees unused memory when that is due. It takes the monotonic time."""
        from comity.server.memory import MemoryReclaimer

        return MemoryReclaimer(self.now_s()).poll


SYSTEM = Runtime()
