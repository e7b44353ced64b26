"""The last commands and replies of each process, read from the bytes of its connections.

It understands the Redis protocol and the first lines of HTTP/1. Other bytes may be secret, and are left out.
"""

import itertools
import re
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Any

import hiredis

from comity.simulator.runtime.event_loop import EventLoop

KEPT = 20
"""How many of its last commands a process keeps: enough for both sides of a race between transactions."""
KEPT_UNANSWERED = 3
"""How many earlier ones it keeps that got no reply, because those are often the cause."""
NO_REPLY = object()
_HTTP_REQUEST = re.compile(rb"([A-Z]+ \S+) HTTP/1\.[01]\r\n")
_HTTP_STATUS = re.compile(rb"HTTP/1\.[01] ((?!100)\d{3}[^\r]*)\r\n")
_HTTP_HEAD_BYTES = 512
_GREETINGS = (b"SETINFO", b"SETNAME", b"MAINT_NOTIFICATIONS")
"""The subcommands of CLIENT that libraries send on each connection."""
_CHORES = (b"HELLO", b"COMMAND", b"COMITY.ROUTES")
"""What clients ask by themselves."""
_STREAMING = (b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE", b"MONITOR")
"""After these, or CLIENT REPLY, a reply need not answer the oldest command."""


@dataclass(eq=False)
class Exchange:
    """A command with its reply, or either alone if the connection does not pair them."""

    number: int
    time_ns: int
    process: str
    server: str
    request: list[bytes] | str | None
    """The words of a Redis command, or the method and target of an HTTP request."""
    reply: Any = NO_REPLY
    reply_ns: int = 0
    expects_reply: bool = True
    connection: Tap | None = None

    @property
    def is_unanswered(self) -> bool:
        """Whether it still waits for its reply."""
        return self.expects_reply and self.reply is NO_REPLY


class Traffic:
    """The exchanges that the processes of one cluster keep."""

    def __init__(self, world: EventLoop) -> None:
        self.world = world
        self.is_frozen = False
        """Set after a failure, so that cleaning up does not displace what led to it."""
        self.last_active_ns: dict[str, int] = {}
        """When bytes of any protocol have last passed between each process or node and another."""
        self._numbers = itertools.count()
        self._last: dict[str, deque[Exchange]] = defaultdict(deque)
        self._unanswered: dict[str, list[Exchange]] = defaultdict(list)
        self._chores: dict[str, Exchange] = {}
        """The last of each process. It is of interest only if it has failed."""

    def begin(self, process: str, server: str, request: list[bytes] | str | None) -> Exchange:
        """Return a new exchange, which `keep` can add to the record."""
        return Exchange(next(self._numbers), self.world.now_ns, process, server, request)

    def keep(self, exchange: Exchange) -> None:
        """Add an exchange, in place of its process's oldest."""
        if self.is_frozen:
            return
        if isinstance(exchange.request, list) and exchange.request[0].upper() in _CHORES:
            self._chores[exchange.process] = exchange
            return
        last = self._last[exchange.process]
        last.append(exchange)
        if len(last) > KEPT and (oldest := last.popleft()).is_unanswered:
            earlier = self._unanswered[exchange.process]
            earlier[:] = [each for each in (*earlier, oldest) if each.is_unanswered][-KEPT_UNANSWERED:]

    def exchanges(self) -> list[Exchange]:
        """Return all that are kept, in the order in which they began."""
        earlier = [each for each in itertools.chain(*self._unanswered.values()) if each.is_unanswered]
        chores = [each for each in self._chores.values() if not isinstance(each.reply, dict | list)]
        return sorted(itertools.chain(earlier, chores, *self._last.values()), key=lambda each: each.number)


class Tap:
    """Reads what the client of one connection sends, and what it receives."""

    def __init__(self, traffic: Traffic, server: str) -> None:
        self._traffic, self._server = traffic, server
        self._process = ""
        self._is_redis: bool | None = None
        self._is_paired = True
        self._waiting: deque[Exchange] = deque()
        self._requests = hiredis.Reader(notEnoughData=NO_REPLY)
        self._replies = hiredis.Reader(notEnoughData=NO_REPLY)
        self._head = b""

    def sent(self, process: str, data: bytes) -> None:
        """Note bytes that the client has written."""
        self._process = process
        self._note_activity()
        if self._is_redis is None:
            self._is_redis = data.startswith(b"*")
        if self._is_redis:
            for words in self._parse(self._requests, data):
                if isinstance(words, list) and words and all(isinstance(word, bytes) for word in words):
                    self._note_command(words)
        elif found := _HTTP_REQUEST.match(data):
            exchange = self._traffic.begin(process, self._server, found[1].decode("latin-1"))
            self._waiting, self._head = deque([exchange]), b""
            self._traffic.keep(exchange)

    def received(self, data: bytes) -> None:
        """Note bytes that have reached the client."""
        self._note_activity()
        if self._is_redis:
            for reply in self._parse(self._replies, data):
                self._note_reply(reply)
        elif self._waiting:
            self._head = (self._head + data)[:_HTTP_HEAD_BYTES]
            if found := _HTTP_STATUS.search(self._head):
                self._note_reply(found[1].decode("latin-1"))

    def _note_activity(self) -> None:
        last_ns = self._traffic.last_active_ns
        last_ns[self._process] = last_ns[self._server] = self._traffic.world.now_ns

    def _parse(self, reader: hiredis.Reader, data: bytes) -> list[Any]:
        parsed = []
        reader.feed(data)
        try:
            while (item := reader.gets()) is not NO_REPLY:
                parsed.append(item)
        except hiredis.ProtocolError, TypeError, ValueError, MemoryError:
            self._is_redis = False
        return parsed

    def _note_command(self, words: list[bytes]) -> None:
        name = words[0].upper()
        subcommand = words[1].upper() if name == b"CLIENT" and len(words) > 1 else b""
        exchange = self._traffic.begin(self._process, self._server, words)
        self._is_paired &= name not in _STREAMING and subcommand != b"REPLY"
        exchange.expects_reply, exchange.connection = self._is_paired, self
        if self._is_paired:
            self._waiting.append(exchange)
        if subcommand not in _GREETINGS:
            self._traffic.keep(exchange)

    def _note_reply(self, reply: Any) -> None:
        if self._waiting and not isinstance(reply, hiredis.PushNotification):
            exchange = self._waiting.popleft()
        else:
            exchange = self._traffic.begin(self._process, self._server, None)
            self._traffic.keep(exchange)
        exchange.reply, exchange.reply_ns = reply, self._traffic.world.now_ns
