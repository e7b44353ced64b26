"""Simulated clients that run a workload's scripts, one request at a time each, and record the history."""

from collections import Counter
from collections.abc import Collection
from typing import Any

import msgspec

from comity.checkers import Event, EventType, HistoryBuilder, freeze
from comity.replica import SeededRng
from comity.workbench.messages import (
    DECODE_ERRORS,
    DEFINITE_ERRORS,
    OVERHEAD_BYTES,
    Body,
    Message,
    NodeError,
    encode_line,
    printable,
)
from comity.workbench.settings import DISTRIBUTIONS, NEVER, Settings, nanoseconds
from comity.workbench.workloads.base import Request, Script, Workload

FINAL_ATTEMPTS = 5
"""The number of times that a final read is tried before its client gives up."""
RETRY_NS = 200_000_000
CATCH_UP_NS = 20_000_000
"""Maximum backlog of the request schedule. Requests that are overdue by more than this are skipped."""
MAX_ERROR_KINDS = 20
"""The number of distinct errors that are counted separately; the rest count as "others"."""


class Client(msgspec.Struct):
    """The state of one client, which is bound to a single node."""

    name: str
    node: str
    """The node to which the client sends its requests."""
    script: Script
    final: bool = False
    """Whether the client sends only the final reads, after the load and the faults have ended."""
    result: Any = None
    """The result of the last request, to be sent into the script."""
    retry: Request | None = None
    """A failed request of the final phase that is waiting to be retried."""
    failures: int = 0
    """The number of consecutive failures of the current final read."""
    last_msg_id: int = 0
    """The msg_id of the last request."""
    indeterminate_count: int = 0
    """Number of indeterminate operations so far. The client becomes a new history process after each one."""

    @property
    def process(self) -> str:
        """Return the client's current process name in the history."""
        return f"{self.node}/{self.name}" + (
            f".{self.indeterminate_count}" if self.indeterminate_count else ""
        )


class Clients:
    """All clients of a run: the load generators and, if the workload checks convergence, one per node for the
    final reads.
    """

    def __init__(self, settings: Settings, workload: Workload) -> None:
        self.settings = settings
        self.history = HistoryBuilder()
        self.history_bytes = 0
        """The approximate memory that the history uses."""
        self.errors: Counter[str] = Counter()
        self.by_name: dict[str, Client] = {}
        for number in range(settings.client_count):
            node = settings.names[number % settings.nodes]
            self._add(node, workload.requests(node, SeededRng(settings.seed, f"client {number}")), False)
        self.unfinished_nodes = settings.names if workload.settles else []
        """The nodes that have not yet answered all their final requests."""
        for node in self.unfinished_nodes:
            self._add(node, workload.final(node), True)
        self.idle: list[Client] = []
        self.waiting: dict[str, tuple[Request, int]] = {}
        """Maps each waiting client to its request and timeout deadline, earliest deadline first."""
        self._next_request_ns = NEVER
        self._stream = SeededRng(settings.seed, "pace")
        """The random generator for request times and for the choice of the next client."""

    def _add(self, node: str, script: Script, final: bool) -> None:
        name = f"c{len(self.by_name) + 1}"
        self.by_name[name] = Client(name, node, script, final)

    @property
    def deadline_ns(self) -> int:
        """Return the time at which the next request is sent or times out."""
        timeout_ns = next((at_ns for _, at_ns in self.waiting.values()), NEVER)
        return min(timeout_ns, self._next_request_ns if self.idle else NEVER)

    def begin(self, now_ns: int, *, final: bool) -> None:
        """Start the load-generating clients or, if `final`, those that send the final reads."""
        self.idle = [client for client in self.by_name.values() if client.final == final]
        self._next_request_ns = now_ns

    def stop(self) -> None:
        """Stop sending new requests."""
        self._next_request_ns = NEVER

    def advance(self, now_ns: int, absent: Collection[str]) -> list[tuple[str, bytes]]:
        """Time out overdue requests, and return new ones as (client, line). Clients of `absent` nodes are
        skipped.
        """
        for name in [name for name, (_, at_ns) in self.waiting.items() if at_ns <= now_ns]:
            self._fail(now_ns, self.by_name[name], "no answer in time", definite=False)
        requests, skipped = [], []
        self._next_request_ns = max(self._next_request_ns, now_ns - CATCH_UP_NS)
        while self.idle and self._next_request_ns <= now_ns:
            client = self.idle.pop(self._stream.below(len(self.idle)))
            if not client.final:
                self._next_request_ns += nanoseconds(
                    DISTRIBUTIONS["exponential"](self._stream) / self.settings.rate
                )
            if self.history_bytes > self.settings.bounds.history_bytes * (2 if client.final else 1):
                continue
            if client.node in absent:
                skipped.append(client)
            elif request := client.retry or self._next_request(client):
                client.last_msg_id += 1
                self.waiting[client.name] = request, now_ns + nanoseconds(self.settings.timeout_seconds)
                self._record(now_ns, client, EventType.INVOKE, request, request.value)
                body = {**request.body, "msg_id": client.last_msg_id}
                requests.append((client.name, encode_line(client.name, client.node, body)))
        self.idle += skipped
        return requests

    def receive(self, now_ns: int, message: Message) -> None:
        """Handle a reply. A late or duplicate reply is ignored; a malformed one raises `NodeError`."""
        client, body = self.by_name[message.receiver], message.parse().body
        try:
            number = body.get("in_reply_to")
            if type(number) is not int or not 0 < number <= client.last_msg_id:
                raise ValueError("in_reply_to must be the msg_id of a request of that client")
            if number == client.last_msg_id and client.name in self.waiting:
                self.history_bytes += len(message.line)
                self._on_reply(now_ns, client, body)
        except DECODE_ERRORS as error:
            reason = f"sent a malformed reply ({error}):\n  {printable(message.line)}"
            if client.name in self.waiting:
                request = {**self.waiting[client.name][0].body, "msg_id": client.last_msg_id}
                reason += f"\nThe request was:\n  {printable(encode_line(client.name, client.node, request))}"
            raise NodeError(message.sender, reason) from None

    def _next_request(self, client: Client) -> Request | None:
        try:
            return client.script.send(client.result)
        except StopIteration:
            if client.final:
                self.unfinished_nodes.remove(client.node)
            return None

    def _on_reply(self, now_ns: int, client: Client, body: Body) -> None:
        request, _ = self.waiting[client.name]
        wanted, code = f"{request.body['type']}_ok", body.get("code")
        if body.get("type") == wanted:
            result = request.result(body) if request.result else request.value
        elif body.get("type") != "error" or type(code) is not int:
            raise ValueError(f"type must be {wanted}, or error with an integer code")
        elif code == request.nothing:
            result = None
        else:
            self._fail(now_ns, client, f"error {code}", definite=code in DEFINITE_ERRORS)
            return
        self._record(now_ns, client, EventType.OK, request, result)
        del self.waiting[client.name]
        client.result, client.retry, client.failures = result, None, 0
        self.idle.append(client)

    def _fail(self, now_ns: int, client: Client, reason: str, *, definite: bool) -> None:
        """Record that the client's request failed: with no effect if `definite`, else with an unknown
        outcome.
        """
        request, _ = self.waiting.pop(client.name)
        self.errors[reason if reason in self.errors or len(self.errors) < MAX_ERROR_KINDS else "others"] += 1
        self._record(now_ns, client, EventType.FAIL if definite else EventType.INFO, request, request.value)
        client.indeterminate_count += not definite
        client.result = None
        if client.final:
            client.retry = request
            client.failures += 1
            self._next_request_ns = now_ns + RETRY_NS
        if client.failures < FINAL_ATTEMPTS:
            self.idle.append(client)

    def _record(self, now_ns: int, client: Client, kind: EventType, request: Request, value: Any) -> None:
        self.history_bytes += OVERHEAD_BYTES
        self.history.add(
            Event(client.process, kind, request.body["type"], request.key, freeze(value), now_ns)
        )
