"""What a handler of etcd's API sees, whether its client speaks gRPC or JSON: messages, callers, errors."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple, Protocol


class Code(IntEnum):
    """gRPC's status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class CallError(Exception):
    """Ends a call with a status. etcd's clients recognize an error by its exact message.

    etcd/wire/README.md lists the statuses after which a client sends a write again.
    """

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message

    def __str__(self) -> str:
        return self.message


class TimedOutError(CallError):
    """The call may have been executed. No other error with the code `UNAVAILABLE` may mean that."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out")


class Caller(NamedTuple):
    """Who makes a call. The token is as the client sent it, and the handler must check it."""

    token: str = ""
    """The header `token` or `authorization`, without a leading `Bearer`."""
    certificate_user: bytes = b""
    """The comity user that the client's verified certificate names."""
    certificate_issued_ms: int = 0
    address: str = ""
    """The client's IP address."""
    requires_leader: bool = False
    """Whether the client asks for an error, instead of a wait, while the cluster has no leader."""


class Message(Protocol):
    """A protobuf message of `aetcd.rpc`."""

    def SerializeToString(self) -> bytes:  # noqa: N802
        """Return the message in protobuf's encoding."""


Reply = Message | bytes
"""A response, or its protobuf encoding, which lets many watchers share the work of encoding."""


class Stream(Protocol):
    """A call with any number of requests and responses."""

    @property
    def caller(self) -> Caller:
        """Who makes the call."""

    def __aiter__(self) -> AsyncIterator[Any]:
        """Yield the requests, to one reader. They end when the client has no more, but it may still read."""

    def send(self, reply: Reply) -> None:
        """Queue a response, without waiting. It is dropped if the call has ended.

        A sender must stop once `is_full`. A call that queues much more is ended with `RESOURCE_EXHAUSTED`.
        """

    @property
    def is_full(self) -> bool:
        """Whether the client is behind with reading."""

    async def drain(self) -> None:
        """Wait until the stream is not full. Several tasks may wait."""


Unary = Callable[[Any, Caller], Awaitable[Reply]]
"""Answers a request, or raises `CallError`. A function that returns a future saves the cost of a task."""
Streaming = Callable[[Stream], Awaitable[None]]
"""Serves a stream, which ends when the handler returns or raises `CallError`."""


class Page(NamedTuple):
    """The response to a plain GET request."""

    body: bytes
    status: int = 200
    content_type: str = "application/json"


PageHandler = Callable[[Mapping[str, list[str]], Caller], Awaitable[Page]]
"""Answers a GET request, given its query parameters."""


@dataclass
class Service:
    """The handlers of a port. Methods have their names in etcd's API, such as `Range` or `LeaseKeepAlive`.

    A handler is cancelled when its client cancels the call, disconnects or passes its deadline. Any other
    method is refused with `UNIMPLEMENTED`.
    """

    unary: dict[str, Unary] = field(default_factory=dict)
    streaming: dict[str, Streaming] = field(default_factory=dict)
    pages: dict[str, PageHandler] = field(default_factory=dict)
    """By path, such as `/version`."""
    knows: Callable[[Caller], bool] = lambda _: True
    """Whether a caller who gets a response has shown some permission. Strangers' connections go first."""
    on_call_ended: Callable[[str, Code, float], None] | None = None
    """Is told the name, the status and the seconds of each call of a method that has a handler."""
