"""Keeps received backup segments on disk until the local copy applies them, and runs the receiving thread."""

import queue
import secrets
import threading
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import NamedTuple

from comity.backup.archive import Archive
from comity.backup.format import Pack, PackName, RestorePoint
from comity.backup.targets import Folder
from comity.security.ciphers import KEY_BYTES


class Delivery(NamedTuple):
    """A complete recovery point, and the segments that were received for it."""

    name: PackName
    point: RestorePoint
    files: dict[int, PackName]
    """The inbox's name for each segment, by the segment's number."""


class Inbox:
    """Passes segments from one thread to another, encrypted with a key that exists only in this process.

    A recovery point is delivered only with all its segments, so no outage leaves the copy between two points.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(0o700)
        self.received_bytes = 0
        self._path, self._archive = path, Archive(Folder(path), secrets.token_bytes(KEY_BYTES))
        self._serials = count(1)
        self._undelivered: dict[int, PackName] = {}
        self._deliveries: queue.SimpleQueue[Delivery | Exception] = queue.SimpleQueue()

    def add(self, name: PackName, pack: Pack) -> None:
        """Store a segment for the next delivery."""
        file = name._replace(number=next(self._serials))
        self.received_bytes += (self._path / str(file)).write_bytes(self._archive.encode(str(file), pack))
        self._undelivered[name.number] = file

    def discard_undelivered(self) -> None:
        """Delete the segments that were added since the last delivery."""
        self._archive.target.delete([str(file) for file in self._undelivered.values()])
        self._undelivered = {}

    def deliver(self, name: PackName, point: RestorePoint) -> None:
        """Hand over the added segments, the last of which ends with `point`."""
        self._deliveries.put(Delivery(name, point, self._undelivered))
        self._undelivered = {}

    def fail(self, error: Exception) -> None:
        """Make `take` raise an error after the earlier deliveries."""
        self._deliveries.put(error)

    def take(self, wait_s: float) -> Delivery | None:
        """Return the next delivery, or None if there is none within `wait_s`."""
        try:
            found = self._deliveries.get(timeout=wait_s)
        except queue.Empty:
            return None
        if isinstance(found, Exception):
            raise found
        return found

    def pop(self, file: PackName) -> Pack:
        """Read and delete a delivered segment."""
        pack = self._archive.read_pack(file)
        self._archive.target.delete([str(file)])
        return pack


class Receiver:
    """A thread that calls `receive` repeatedly, and in between pauses for the seconds that it returns."""

    def __init__(self, receive: Callable[[], float], inbox: Inbox) -> None:
        self._receive, self._inbox = receive, inbox
        self._wakeup = threading.Event()
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, name="segments", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._is_stopping:
                self._wakeup.wait(self._receive())
                self._wakeup.clear()
        except Exception as error:  # noqa: BLE001 - the follower's thread raises it
            self._inbox.fail(error)

    def wake(self) -> None:
        """Cut the current pause short."""
        self._wakeup.set()

    def stop(self, wait_s: float | None = None) -> None:
        """End the thread after the current call."""
        self._is_stopping = True
        self._wakeup.set()
        self._thread.join(wait_s)
