"""The interface between a node and the child process that builds an RDB file for SYNC, SAVE or BGSAVE.

The process has neither credentials nor sockets. It exchanges length-prefixed msgpack messages with its node
through its standard input and output, and the node relays its requests to the other nodes.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

FILE_NAME = "dump.rdb"
NODE_STOPPING = "the node is stopping"
"""The error in the `Outcome` of an export that was cancelled by a shutdown."""
LENGTH_BYTES = 8


class ExportSpec(msgspec.Struct, frozen=True, tag="Spec"):
    """The first message to the process. `node` is the ID of the node that runs it."""

    node: int
    flavor: str
    directory: str
    """The node's `export_dir`. Temporary files go there, or to the system's directory if it is empty."""
    to_file: bool = False
    """Whether the result is `FILE_NAME` in that directory, and not a sequence of `Output` messages."""
    announces_size: bool = False
    """Whether a `Size` message precedes the output."""
    functions_only: bool = False


class Response(msgspec.Struct, frozen=True, tag="Response"):
    """A node's encoded response to the `Request` with this sequence number, or its error."""

    node: int
    sequence: int
    body: bytes
    error: str = ""


class Continue(msgspec.Struct, frozen=True, tag="Continue"):
    """The permission to send the next `Output`."""


class Request(msgspec.Struct, frozen=True, tag="Request"):
    """An encoded request of the backup protocol for a node."""

    node: int
    sequence: int
    body: bytes


class Captured(msgspec.Struct, frozen=True, tag="Captured"):
    """The export process's notice that it has captured the snapshot and will send no further `Request`."""


class Size(msgspec.Struct, frozen=True, tag="Size"):
    """The size of the file."""

    size: int


class Output(msgspec.Struct, frozen=True, tag="Output"):
    """The next part of the file."""

    data: bytes


class Outcome(msgspec.Struct, frozen=True, tag="Outcome"):
    """The last message of the process. `warnings` describe the data that the file may lack."""

    error: str = ""
    keys: int = 0
    warnings: tuple[str, ...] = ()


ToProcess = ExportSpec | Response | Continue
FromProcess = Request | Captured | Size | Output | Outcome


def frame(message: ToProcess | FromProcess) -> bytes:
    """Encode a message with its length."""
    data = msgspec.msgpack.encode(message)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


class ExportProcess(Protocol):
    """A running export process."""

    def send(self, message: ToProcess) -> None:
        """Queue a message for the process."""

    def stop(self) -> None:
        """Make the process remove its temporary files and exit."""


class ExportLauncher(Protocol):
    """The I/O driver's service that starts export processes."""

    directory: str
    """The absolute path of the node's `export_dir`, or "" if it has none."""
    saved_s: int
    """The Unix time at which the file in that directory was written before the node started, or 0."""

    def launch(self, receive: Callable[[FromProcess], None]) -> ExportProcess:
        """Start a process. `receive` gets its messages, of which the last is an `Outcome` even if it dies."""
