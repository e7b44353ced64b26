"""The child process of a node that builds the RDB file for SYNC, SAVE or BGSAVE.

`comity.node.runtime.export_messages` defines its messages.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import msgspec

from comity.backup.errors import BackupError
from comity.backup.node_client import REPLY_TIMEOUT_S
from comity.node.runtime import backup_messages
from comity.node.runtime.export_messages import (
    FILE_NAME,
    LENGTH_BYTES,
    Captured,
    Continue,
    ExportSpec,
    FromProcess,
    Outcome,
    Output,
    Request,
    Response,
    Size,
    ToProcess,
    frame,
)
from comity.ops.export.rdb_file import RdbFile
from comity.ops.export.snapshot import external_keyspaces_warning, take_snapshot
from comity.store.errors import StoreError
from comity.store.rdb.flavors import Flavor

LOST_AFTER_S = 3.0
"""A node that owes a response is left out of recovery points for at most this long."""


class RelayedNodes:
    """Implements `Nodes` through the parent node. The address of a node is its ID."""

    def __init__(self, send: Callable[[FromProcess], None], inbox: SimpleQueue[ToProcess]) -> None:
        self.last_error = ""
        self._send, self._inbox = send, inbox
        self._sequence = 0
        self._unanswered: dict[str, tuple[int, float]] = {}
        """The sequence number and the time of each node's latest request, until it is answered."""

    def connect_to(self, addresses: Collection[str]) -> list[str]:
        """Return the addresses of the nodes that owe no response, or have owed one for over
        `LOST_AFTER_S`.
        """
        while self._receive(0.0) is not None:
            pass
        lost_s = self.now_s() - LOST_AFTER_S
        return [at for at in addresses if at not in self._unanswered or self._unanswered[at][1] < lost_s]

    def request(
        self, requests: Mapping[str, backup_messages.Request], kind: Any, within_s: float = REPLY_TIMEOUT_S
    ) -> dict[str, Any]:
        """Send the requests, and return the responses that arrive in time."""
        self._sequence += 1
        for address, request in requests.items():
            self._unanswered[address] = self._sequence, self.now_s()
            self._send(Request(int(address), self._sequence, backup_messages.encode(request)))
        found, deadline_s = {}, self.now_s() + within_s
        while requests.keys() & self._unanswered.keys() and (response := self._receive(deadline_s)):
            if response.error:
                self.last_error = f"node {response.node}: {response.error}"
            elif response.sequence == self._sequence:
                value = msgspec.msgpack.decode(response.body, type=kind)
                if isinstance(value, backup_messages.Greeting):
                    value = msgspec.structs.replace(value, addresses={n: str(n) for n in value.addresses})
                found[str(response.node)] = value
        return found

    def _receive(self, deadline_s: float) -> Response | None:
        """Return the next response, or None if none arrives by the monotonic time `deadline_s`."""
        try:
            response = self._inbox.get(timeout=max(0.0, deadline_s - self.now_s()))
        except Empty:
            return None
        assert isinstance(response, Response)
        if self._unanswered.get(str(response.node), (0, 0.0))[0] == response.sequence:
            del self._unanswered[str(response.node)]
        return response

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    now_s = staticmethod(time.monotonic)

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


def run_export(send: Callable[[FromProcess], None], inbox: SimpleQueue[ToProcess]) -> Outcome:
    """Perform the export that the first message in `inbox` describes."""
    spec = inbox.get()
    assert isinstance(spec, ExportSpec)
    directory = Path(spec.directory) if spec.directory else None

    def on_captured() -> None:
        send(Captured())

    try:
        with take_snapshot(RelayedNodes(send, inbox), [str(spec.node)], directory, on_captured) as snapshot:
            file = RdbFile(snapshot, Flavor(spec.flavor), functions_only=spec.functions_only)
            if spec.to_file:
                file.save(Path(spec.directory, FILE_NAME))
            else:
                if spec.announces_size:
                    send(Size(sum(map(len, file.parts()))))
                for part in file.parts():
                    send(Output(part))
                    while not isinstance(inbox.get(), Continue):
                        pass
            warnings = filter(None, (external_keyspaces_warning(snapshot.image), snapshot.warning))
            return Outcome(keys=file.keys_by_database.total(), warnings=(*warnings, *file.warnings()))
    except (BackupError, StoreError, OSError) as error:
        return Outcome(" ".join(str(error).split()))


def _read_messages(inbox: SimpleQueue[ToProcess]) -> None:
    """Queue the node's messages, and interrupt the main thread when the node closes the pipe."""
    with open(0, "rb", closefd=False) as pipe, suppress(OSError, msgspec.MsgspecError):
        while size := int.from_bytes(pipe.read(LENGTH_BYTES), "big"):
            inbox.put(msgspec.msgpack.decode(pipe.read(size), type=ToProcess))
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _exit_once(*_: object) -> None:
    """Handle SIGTERM by exiting, and ignore any further SIGTERM."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A second signal must not interrupt the clean-up.
    sys.exit(1)


def main() -> None:
    """Run one export for the parent node."""
    inbox: SimpleQueue[ToProcess] = SimpleQueue()
    signal.signal(signal.SIGTERM, _exit_once)
    threading.Thread(target=_read_messages, args=(inbox,), daemon=True).start()
    with suppress(BrokenPipeError), open(os.dup(1), "wb") as pipe:
        os.dup2(2, 1)  # Stray output must not corrupt the messages.

        def send(message: FromProcess) -> None:
            pipe.write(frame(message))
            pipe.flush()

        outcome = run_export(send, inbox)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        send(outcome)


if __name__ == "__main__":
    main()
