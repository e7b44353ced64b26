"""Simulated clients that speak RESP to one node at a time and record a history of their operations."""

from collections import deque
from collections.abc import Callable
from typing import Any

import hiredis

from comity.checkers import Recorder
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Client, Operation
from comity.simulator.sim_profiles import NAME
from comity.simulator.workloads import collections, transactions
from comity.simulator.workloads.connection import RespConnection
from comity.simulator.workloads.request_ids import OnceNumbering
from comity.units import MILLISECOND_NS

TIMEOUT_NS = 6_000 * MILLISECOND_NS
"""How long a client waits for a reply before it closes the connection."""
RECONNECT_NS = 20 * MILLISECOND_NS
EXPECTED_ERRORS = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "CROSSSLOT", "EXECABORT")
"""Prefixes of the errors with which a correct node may reject these clients' commands."""
HARMLESS_ERROR_SUFFIXES = ("no such key", "this version of comity", "or primary-backup keyspace")
"""Suffixes of the errors that commands on collections may legitimately get."""
INDETERMINATE = "INDETERMINATE"
ONCE_ATTEMPTS = 12
"""The most times that one CLIENT ONCE request is sent."""


def encode_command(*words: str | int) -> bytes:
    """Encode a command as a RESP array."""
    parts = [str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts)


class Request:
    """An operation in flight: its encoded commands and the replies received so far."""

    __slots__ = (
        "attempt",
        "context",
        "data",
        "expected_replies",
        "history_process",
        "operation",
        "replies",
        "weak_history_process",
    )

    def __init__(self, operation: Operation, process: int, commands: list[bytes]) -> None:
        self.operation = operation
        self.history_process = process
        """The process ID under which the request may be recorded, or -1 for a request that only manages the
        connection.
        """
        self.data = b"".join(commands)
        self.expected_replies = len(commands)
        self.replies: list[Any] = []
        self.attempt = 1
        self.context: Any = None
        """What is needed to judge the reply, such as the value that a compare-and-set read."""
        self.weak_history_process = -1
        """The process ID under which the request is recorded in a weaker consistency level's
        history, or -1.
        """


class SimulatedClient(RespConnection):
    """A client that sends its planned operations in order, one at a time unless they are pipelined."""

    def __init__(self, cluster: Cluster, plan: Client, checker: collections.CollectionChecker) -> None:
        """All clients of a run share `checker`."""
        super().__init__(cluster, plan.node)
        self._collections = checker
        self.world = cluster.world
        self.recorder: Recorder = cluster.recorder
        self.plan = plan
        """The client's configuration in the case."""
        self.stream = SeededRng(cluster.case.seed, f"client {plan.number}")
        self.queued_operations: deque[Operation] = deque()
        self.in_flight: deque[Request] = deque()
        self.retries: dict[int, Request] = {}
        """Requests to be resent, by the `id` of their queued operation."""
        self.connect_attempts = 0
        """Grows with each disconnect and reconnect attempt, so that older reconnect timers are ignored."""
        self.once_numbering = OnceNumbering(cluster, plan.number)
        self.session_counter_values: dict[str, int] = {}
        """The last value seen of each counter in the current session."""
        self.last_counter_values: dict[str, int] = {}
        """The last value seen of each counter, in any of this client's sessions."""
        self.outcomes: dict[str, int] = {}
        """The number of completed operations by outcome: "ok", "fail" or "info" (indeterminate)."""
        self.last_reply: Any = None
        """The most recent reply."""
        self.history_process = -1
        """This client's process ID in its consistency level's history. Each session gets a new one."""
        self.token = ""
        """The session token to present to the next node, or "" to start a new session."""
        self.switching_node = False
        """Whether the client is waiting for its session token in order to move to another node."""
        self.started_operations: list[tuple[Operation, int, int]] = []
        """(operation, start time, node) of every operation started."""

    # -- connection

    def connect(self) -> None:
        """Connect to the current node. If it is down or Byzantine, try the next one after a delay."""
        if not self.node_is_listening or self.node in self.cluster.case.liars:
            self._next_node()
            self.world.after(RECONNECT_NS, self._reconnect, self.connect_attempts)
            return
        self.open(f"client{self.plan.number}")
        database = self.cluster.case.settings.database
        if database:
            select = Operation(at_ms=0, client=0, kind="select", key="")
            self.send(Request(select, -1, [encode_command("SELECT", database)]))
        hello = []
        if self.plan.protocol == 3:
            hello.append(encode_command("HELLO", 3))
        if self.plan.level != "linearizable":
            hello.append(encode_command("COMITY.CONSISTENCY", self.plan.level))
        if self.token:
            hello.append(encode_command("COMITY.SESSION", self.token))
        if hello:
            request = Request(Operation(at_ms=0, client=0, kind="hello", key=""), -1, hello)
            self.send(request)
        if not self.token:
            self.session_counter_values.clear()
            self.history_process = self.cluster.new_history_process()
        self.token = ""
        self._send_queued()

    def _reconnect(self, attempts: int) -> None:
        if attempts == self.connect_attempts and not self.connection:
            self.connect_attempts += 1
            self.connect()

    def _next_node(self) -> None:
        nodes = sorted(self.cluster.processes)
        self.node = nodes[(nodes.index(self.node) + 1) % len(nodes)]

    def disconnected(self) -> None:
        """Handle a broken connection, and schedule a reconnect to the next node.

        CLIENT ONCE requests with attempts left are queued for retry. Other requests in flight are recorded as
        indeterminate.
        """
        self.connection = 0
        self.switching_node = False
        self.connect_attempts += 1
        requests, self.in_flight = list(self.in_flight), deque()
        self._next_node()
        again: list[Request] = []
        for request in requests:
            if request.history_process >= 0:
                if self._can_retry(request):
                    again.append(request)
                else:
                    self.finish_request(request, "info")
        for request in reversed(again):
            self.queued_operations.appendleft(request.operation)
            self.retries[id(request.operation)] = request
        self.world.after(
            RECONNECT_NS + self.stream.below(RECONNECT_NS), self._reconnect, self.connect_attempts
        )

    def _can_retry(self, request: Request) -> bool:
        return request.operation.kind == "once" and request.attempt < ONCE_ATTEMPTS

    # -- operations

    def submit(self, operation: Operation) -> None:
        """Queue an operation and send it when possible. If it names a node and nothing is in flight, switch
        to it.
        """
        elsewhere = operation.node != self.node or not self.connection
        if operation.node in self.cluster.processes and elsewhere and not self.in_flight:
            self.close()
            self.node = operation.node
            self.connect()
        self.queued_operations.append(operation)
        self._send_queued()

    def _send_queued(self) -> None:
        while self.queued_operations and self.connection and not self.switching_node:
            operation = self.queued_operations[0]
            if self.in_flight and (not operation.pipelined or self.in_flight[0].operation.kind == "select"):
                return
            if self.in_flight and any(request.expected_replies > 1 for request in self.in_flight):
                return
            self.queued_operations.popleft()
            again = self.retries.pop(id(operation), None)
            if again is not None:
                again.attempt += 1
                again.replies.clear()
                self.send(again)
            else:
                self.started_operations.append((operation, self.world.now_ns, self.node))
                self._start(operation)

    def _start(self, operation: Operation) -> None:
        """Send an operation's commands, and record its invocation if a history covers it."""
        kind, key, value = operation.kind, operation.key, operation.value
        recorder = self.recorder
        process = self.cluster.new_history_process()
        weak = self.plan.level != "linearizable"
        if kind in PLAIN_COMMANDS and not weak:
            command, *rest = PLAIN_COMMANDS[kind]
            arguments = [value if word == VALUE else word for word in rest]
            f = REPLY_UNCHECKED_KINDS.get(kind, command)
            recorder.invoke(process, f, key, arguments or None, time_ns=self.world.now_ns)
            self.send(Request(operation, process, [encode_command(command, key, *arguments)]))
        elif kind == "create":
            settings = self.cluster.case.settings
            words = self.cluster.trial.create_command(NAME, settings.options, settings.replicas)
            if crowd := self.cluster.case.crowd:
                words += ["SHARDS", str(crowd.shards)]
            self.send(Request(operation, process, [encode_command(*words)]))
        elif kind == "once" and not weak:
            name, sequence, key = self.once_numbering.next(key)
            recorder.invoke(process, "INCR", key, None, time_ns=self.world.now_ns)
            self.send(
                Request(operation, process, [encode_command("CLIENT", "ONCE", name, sequence, "INCR", key)])
            )
        elif kind == "behind" and not weak:
            recorder.invoke(process, "GET", key, None, time_ns=self.world.now_ns)
            write = encode_command("SET", f"before{self.plan.number}", value)
            self.send(Request(operation, process, [write, encode_command("GET", key)]))
        elif kind == "cas" and not weak:
            recorder.invoke(process, "GET", key, None, time_ns=self.world.now_ns)
            self.send(Request(operation, process, [encode_command("WATCH", key), encode_command("GET", key)]))
        elif kind == "elements" or (kind in collections.KIND_NAMES and not weak):
            commands, known = self._collections.commands(operation, self.stream)
            request = Request(operation, process, [encode_command(*words) for words in commands])
            request.context = known
            self.send(request)
        elif kind in transactions.KIND_NAMES and not weak:
            if kind == "lists":
                steps = transactions.steps_of(value)
                self.cluster.transaction_recorder.invoke(
                    process, "txn", None, steps, time_ns=self.world.now_ns
                )
            asked = transactions.commands(kind, value)
            self.send(Request(operation, process, [encode_command(*words) for words in asked]))
        elif kind in ("put", "look"):
            self.send(self._weak_request(operation, process))
        else:
            # These kinds are not recorded in a history. Kinds that need linearizability become a GET on a
            # weaker connection.
            self.send(
                Request(
                    operation,
                    process,
                    [encode_command(*UNRECORDED_COMMANDS.get(kind, _get_command)(operation))],
                )
            )

    def _weak_request(self, operation: Operation, process: int) -> Request:
        """Build a GET or SET, and record its invocation in the history of this client's consistency level.

        If another recorded request is in flight, build an unrecorded GET instead.
        """
        key, value = operation.key, operation.value
        writes = operation.kind == "put"
        request = Request(
            operation, process, [encode_command("SET", key, value) if writes else encode_command("GET", key)]
        )
        if not any(other.weak_history_process >= 0 for other in self.in_flight):
            request.weak_history_process = self.history_process
            f, argument = ("write", value) if writes else ("read", None)
            recorder = self.cluster.recorder_for(self.plan.level, key)
            recorder.invoke(self.history_process, f, key, argument, time_ns=self.world.now_ns)
        elif writes:
            # An unrecorded write would look like a value out of thin air, so send a read instead.
            request.data = encode_command("GET", key)
        return request

    def _record_weak_outcome(self, request: Request, outcome: str) -> None:
        """Record the outcome in the history of this client's level, which is below linearizable."""
        recorder = self.cluster.recorder_for(self.plan.level, request.operation.key)
        now = self.world.now_ns
        if outcome == "ok":
            writes = request.operation.kind == "put"
            recorder.ok(
                request.weak_history_process,
                request.operation.value if writes else request.replies[-1],
                time_ns=now,
            )
        elif outcome == "fail":
            recorder.fail(request.weak_history_process, time_ns=now)
        else:
            recorder.info(request.weak_history_process, time_ns=now)
            self.history_process = self.cluster.new_history_process()

    def send(self, request: Request) -> None:
        """Send a request, and disconnect if it times out."""
        self.in_flight.append(request)
        self.write(request.data)
        self.world.after(TIMEOUT_NS, self._timed_out, self.connection, request)

    def _timed_out(self, connection: int, request: Request) -> None:
        if connection == self.connection and request in self.in_flight:
            self.close()

    # -- replies

    def received(self, connection: int, data: bytes) -> None:
        """Parse replies from the node, and complete the requests that they answer."""
        if connection != self.connection:
            return
        for reply in self.parse_replies(data):
            if not self.in_flight:
                raise ViolationFound(
                    "order", f"client {self.plan.number} received a reply without a request: {reply!r}"
                )
            self.last_reply = reply
            request = self.in_flight[0]
            request.replies.append(reply)
            if len(request.replies) == request.expected_replies:
                self.in_flight.popleft()
                self._on_complete(request)
                if request.operation.kind in ("select", "login") and not self.connection:
                    return
        if self.plan.moves and not self.switching_node and not self.in_flight and self.connection:
            self._maybe_switch_node()
        self._send_queued()

    def _maybe_switch_node(self) -> None:
        """With probability `plan.moves`, request the session token in order to continue on another node."""
        if self.stream.chance(self.plan.moves):
            self.switching_node = True
            asked = Operation(at_ms=0, client=0, kind="token", key="")
            self.send(Request(asked, -1, [encode_command("COMITY.SESSION")]))

    def _switch_node(self, request: Request) -> None:
        """Reconnect to a random node with the session token that `request` returned."""
        token = request.replies[0]
        self.switching_node = False
        if isinstance(token, str):
            for _ in range(self.stream.below(len(self.cluster.processes))):
                self._next_node()
            self.token = token
            self.close()

    def _on_complete(self, request: Request) -> None:
        if request.history_process < 0:
            if request.operation.kind == "token":
                self._switch_node(request)
            elif request.operation.kind == "select" and request.replies != ["OK"]:
                self.close()  # The next commands would run in another database.
            return
        errors = self._errors(request)
        if not errors:
            if request.operation.kind == "cas":
                self.continue_cas(request)
            else:
                self.finish_request(request, "ok")
            return
        if any(error.startswith(INDETERMINATE) for error in errors):
            if self._can_retry(request):
                self.queued_operations.appendleft(request.operation)
                self.retries[id(request.operation)] = request
                return
            self.finish_request(request, "info")
            return
        if request.operation.kind == "once" and request.attempt > 1:
            # An earlier attempt may have taken effect, so this rejection is not a definite failure.
            if self._can_retry(request):
                self.queued_operations.append(request.operation)
                self.retries[id(request.operation)] = request
                return
            self.finish_request(request, "info")
        else:
            self.finish_request(request, "fail")
        if not self.in_flight:
            self.close()

    def _errors(self, request: Request) -> list[str]:
        """Return the errors among a request's replies, including those nested in an EXEC reply.

        Raises `ViolationFound` for an error that a correct node never returns for these commands. Errors that
        say only that the keyspace already exists, or that a collection command does not apply, are left out.
        """
        judged = request.replies[-1:] if request.operation.kind == "behind" else request.replies
        replies = [each for reply in judged for each in (reply if isinstance(reply, list) else [reply])]
        errors = [str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]
        unexpected = [error for error in errors if not error.startswith((*EXPECTED_ERRORS, INDETERMINATE))]
        if unexpected and request.operation.kind == "create":
            # Another client created the keyspace first.
            return []
        if request.operation.kind in REPLY_UNCHECKED_KINDS and self.cluster.trial.source:
            # DEL is not a blind write, so an external protocol may reject it. The key must then be unchanged.
            unexpected = [error for error in unexpected if not error.startswith("ERR")]
        if request.operation.kind in collections.KIND_NAMES and all(
            error.endswith(HARMLESS_ERROR_SUFFIXES) for error in unexpected
        ):
            return errors and [error for error in errors if error not in unexpected]
        if unexpected:
            asked = f"{request.operation.kind} {request.operation.key}"
            raise ViolationFound("reply", f"client {self.plan.number}, {asked}: {unexpected[0]}")
        return errors

    def continue_cas(self, request: Request) -> None:
        """Advance a compare-and-set: send MULTI/EXEC after the WATCH and GET, or record the result
        of EXEC.
        """
        operation = request.operation
        now = self.world.now_ns
        if request.expected_replies == 2:
            found = request.replies[1]
            self.recorder.ok(request.history_process, found, time_ns=now)
            process = self.cluster.new_history_process()
            self.recorder.invoke(process, "cas", operation.key, [found, operation.value], time_ns=now)
            second = Request(
                operation,
                process,
                [
                    encode_command("MULTI"),
                    encode_command("SET", operation.key, operation.value),
                    encode_command("EXEC"),
                ],
            )
            second.context = found
            self.send(second)
            return
        if request.replies[2] is None:
            self._count("fail")
            self.recorder.fail(request.history_process, time_ns=now)
        else:
            self._count("ok")
            self.recorder.ok(request.history_process, [request.context, operation.value], time_ns=now)

    def _count(self, outcome: str) -> None:
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1

    def finish_request(self, request: Request, outcome: str) -> None:
        """Complete a request with the outcome "ok", "fail" or "info" (indeterminate).

        Record it in the history that covers it or, if there is none, check its reply.
        """
        self._count(outcome)
        operation = request.operation
        if request.weak_history_process >= 0:
            self._record_weak_outcome(request, outcome)
            return
        if operation.kind in transactions.KIND_NAMES and self.plan.level == "linearizable":
            self._record_transaction_outcome(request, outcome)
            return
        recorded = operation.kind in RECORDED_KINDS and self.plan.level == "linearizable"
        now = self.world.now_ns
        if operation.kind in ("count", "tally") and outcome != "fail":
            self.cluster.increment_counts.setdefault(operation.key, [0, 0])[outcome != "ok"] += 1
        if recorded:
            if outcome == "ok":
                self.recorder.ok(request.history_process, request.replies[-1], time_ns=now)
            elif outcome == "fail":
                self.recorder.fail(request.history_process, time_ns=now)
            else:
                self.recorder.info(request.history_process, time_ns=now)
        elif outcome != "fail" and operation.kind in collections.KIND_NAMES:
            reply = request.replies[-1] if outcome == "ok" else None
            self._collections.check_reply(operation, request.context, reply, known=outcome == "ok")
        elif outcome == "ok":
            self._check_reply(operation, request.replies[-1])

    def _record_transaction_outcome(self, request: Request, outcome: str) -> None:
        operation, recorder, now = request.operation, self.cluster.transaction_recorder, self.world.now_ns
        if operation.kind != "lists":
            if outcome == "ok":
                transactions.check_reply(operation.kind, request.replies[-1])
        elif outcome == "ok":
            recorder.ok(
                request.history_process,
                transactions.steps_of(operation.value, request.replies[-1]),
                time_ns=now,
            )
        elif outcome == "fail":
            recorder.fail(request.history_process, time_ns=now)
        else:
            recorder.info(request.history_process, time_ns=now)

    def _check_reply(self, operation: Operation, reply: Any) -> None:
        """Check the replies that no history covers: MSET atomicity, and counters that never decrease in a
        session.
        """
        if operation.kind == "both":
            if reply[0] != reply[1]:
                raise ViolationFound(
                    "linearizability", f"a read saw a partially applied MSET of {operation.key}: {reply}"
                )
        elif operation.kind in ("count", "see"):
            number = int(reply or 0)
            before = self.session_counter_values.get(operation.key, 0)
            if number < before or (operation.kind == "count" and number == before):
                raise ViolationFound(
                    "session", f"client {self.plan.number} saw {operation.key} at {before}, then at {number}"
                )
            self.session_counter_values[operation.key] = self.last_counter_values[operation.key] = number


VALUE = "$"
"""Placeholder for the operation's value in the command templates below."""
PLAIN_COMMANDS = {
    "set": ("SET", VALUE),
    "get": ("GET",),
    "incr": ("INCR",),
    "append": ("APPEND", VALUE),
    "setnx": ("SET", VALUE, "NX"),
    "getset": ("GETSET", VALUE),
    "del": ("DEL",),
    "delete": ("DEL",),
}
"""Operation kind -> its command and the arguments that follow the key."""
REPLY_UNCHECKED_KINDS = {"delete": "delete"}
"""Kinds of which only the effect is checked, not the reply, because two concurrent deletes may both return 1.
Each maps to its name in the history.
"""
RECORDED_KINDS = frozenset({*PLAIN_COMMANDS, "once", "cas", "behind"})
"""The operation kinds that are recorded in the linearizability history."""


def _get_command(operation: Operation) -> tuple[str | int, ...]:
    return "GET", operation.key


def _incr_command(operation: Operation) -> tuple[str | int, ...]:
    return "INCR", operation.key


UNRECORDED_COMMANDS: dict[str, Callable[[Operation], tuple[str | int, ...]]] = {
    "pair": lambda of: ("MSET", f"{of.key}.a", of.value, f"{of.key}.b", of.value),
    "both": lambda of: ("MGET", f"{of.key}.a", f"{of.key}.b"),
    "ttl": lambda of: ("SET", of.key, of.value, "PX", of.amount),
    "count": _incr_command,
    "bump": _incr_command,
    "tally": _incr_command,
    "drop": lambda of: ("DEL", of.key),
}
"""Operation kind -> its command, for operations outside any history. Other kinds send a GET."""
