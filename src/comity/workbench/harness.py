"""The sans-I/O state machine of one workbench run.

The I/O driver supplies the time and the nodes' output, and drains the nodes' inboxes and the process
commands.
"""

from collections.abc import Iterator, Sequence

import msgspec

from comity.checkers import NEMESIS, Event, EventType
from comity.replica import SeededRng
from comity.workbench import faults
from comity.workbench.clients import FINAL_ATTEMPTS, Clients
from comity.workbench.messages import Body, Message, NodeError, encode_line, malformed_line_error, printable
from comity.workbench.network import Network
from comity.workbench.services import SERVICES
from comity.workbench.settings import FAULTS, NEVER, Fault, Settings, nanoseconds
from comity.workbench.workloads.base import FINAL, Workload

INIT_CLIENT = "c0"
"""The client ID that sends `init`."""
FINAL_SECONDS = 30
"""Time allowed for the final requests, on top of `FINAL_ATTEMPTS` request timeouts."""


class Handshake(msgspec.Struct):
    """The startup requests that a node has yet to acknowledge, and the deadline and msg_id of the first."""

    bodies: list[Body]
    deadline_ns: int = NEVER
    number: int = 0


class Harness:
    """Runs the phases of one test: startup, load with faults and, if the workload checks convergence, a
    fault-free wait and the final reads.

    Time starts at 0. Methods raise `NodeError` if a program breaks the protocol.
    """

    def __init__(self, settings: Settings, workload: Workload) -> None:
        self.settings, self.workload = settings, workload
        self.clients = Clients(settings, workload)
        self.network = Network(settings, [INIT_CLIENT, *self.clients.by_name])
        self.services = {name: kind(SeededRng(settings.seed, name)) for name, kind in SERVICES.items()}
        self.now_ns = 0
        self.done = False
        self.process_commands: list[tuple[str, str]] = []
        """Commands for the I/O driver, as (action, node). The action is start, kill, pause or resume."""
        self.paused: set[str] = set()
        self._handshakes: dict[str, Handshake] = {}
        self._schedule = self._phases()
        """The generator that steps through the run's phases; see `_phases`."""
        self._schedule_ns = 0
        """The time at which `_phases` next needs to be resumed."""

    @property
    def deadline_ns(self) -> int:
        """Return the time by which `advance` must be called."""
        greetings = (each.deadline_ns for node, each in self._handshakes.items() if node not in self.paused)
        return min(self._schedule_ns, self.network.deadline_ns, self.clients.deadline_ns, *greetings)

    def on_output(self, now_ns: int, node: str, lines: Sequence[bytes]) -> None:
        """Send the lines that a node has printed into the network."""
        network = self.network
        before = network.sent(node, "nodes") if node in network.down else None
        network.send(now_ns, node, lines)
        if before is not None and network.sent(node, "nodes") > before:
            # It is contacting peers before answering init, so it must get their replies.
            network.down.discard(node)

    def advance(self, now_ns: int) -> None:
        """Advance the clock to `now_ns`, and process the messages, requests and deadlines that are due."""
        self.now_ns = now_ns
        self._deliver()
        for client, line in self.clients.advance(now_ns, {*self.network.down, *self._handshakes}):
            self.network.send(now_ns, client, [line])
        self._deliver()
        self._schedule_ns = next(self._schedule, NEVER)
        for node, greeting in self._handshakes.items():
            if greeting.deadline_ns <= now_ns and node not in self.paused:
                raise NodeError(
                    node,
                    f"did not reply to {greeting.bodies[0]['type']} within "
                    f"{self.settings.start_seconds:g} s.\nEnd each message with a newline and flush "
                    "standard output. If the program starts slowly, raise --start-seconds.",
                )

    def _phases(self) -> Iterator[int]:
        """Step through the phases of the run. Every `advance` resumes the generator, which yields its next
        deadline.
        """
        settings, clients = self.settings, self.clients
        for node in settings.names:
            self._start(node)
        while self._handshakes:
            yield NEVER
        began_ns = self.now_ns
        self.network.loss = settings.loss
        clients.begin(began_ns, final=False)
        for fault in faults.plan(settings):
            yield from self._until(began_ns + nanoseconds(fault.begin_seconds))
            self._begin_fault(fault)
            yield from self._until(began_ns + nanoseconds(fault.end_seconds))
            self._end_fault(fault)
        yield from self._until(began_ns + nanoseconds(settings.seconds))
        clients.stop()
        self.network.loss = 0
        while clients.waiting or self._handshakes:
            yield NEVER
        if self.workload.settles:
            yield from self._until(self.now_ns + nanoseconds(settings.settle_seconds))
            self._record_fault(FINAL, None)
            clients.begin(self.now_ns, final=True)
            end_ns = self.now_ns + nanoseconds(FINAL_SECONDS + FINAL_ATTEMPTS * settings.timeout_seconds)
            while (clients.waiting or clients.idle) and self.now_ns < end_ns:
                yield end_ns
        self.done = True

    def _until(self, time_ns: int) -> Iterator[int]:
        # Yield even if the time has passed, so that the driver runs one step's commands before the next step.
        yield time_ns
        while self.now_ns < time_ns:
            yield time_ns

    def _begin_fault(self, fault: Fault) -> None:
        self._record_fault(fault.kind, faults.describe_fault(fault, self.settings.names))
        if fault.kind == "partition":
            self.network.cut_links = faults.cut_links(fault, self.settings.names)
            return
        for node in fault.nodes:
            self.process_commands.append((fault.kind, node))
            if fault.kind == "pause":
                self.paused.add(node)
            else:
                self.network.down.add(node)
                self._handshakes.pop(node, None)

    def _end_fault(self, fault: Fault) -> None:
        self._record_fault(FAULTS[fault.kind], " ".join(fault.nodes))
        self.network.cut_links, self.paused = set(), set()
        for node in fault.nodes:
            if fault.kind == "kill":
                self._start(node)
            elif fault.kind == "pause":
                self.process_commands.append(("resume", node))
                if node in self._handshakes:
                    self._handshakes[node].deadline_ns = self.now_ns + nanoseconds(
                        self.settings.start_seconds
                    )

    def _record_fault(self, what: str, value: str | None) -> None:
        self.clients.history.add(Event(NEMESIS, EventType.INFO, what, None, value, self.now_ns))

    def _start(self, node: str) -> None:
        self.process_commands.append(("start", node))
        self.network.inboxes[node].clear()
        init = {"type": "init", "node_id": node, "node_ids": self.settings.names}
        self._handshakes[node] = Handshake([init, *self.workload.greetings(node)])
        self._send_handshake(node)

    def _send_handshake(self, node: str) -> None:
        greeting = self._handshakes[node]
        greeting.number += 1
        greeting.deadline_ns = self.now_ns + nanoseconds(self.settings.start_seconds)
        body = {**greeting.bodies[0], "msg_id": greeting.number}
        self.network.send(self.now_ns, INIT_CLIENT, [encode_line(INIT_CLIENT, node, body)])

    def _on_handshake_reply(self, message: Message) -> None:
        node, body = message.sender, message.parse().body
        greeting = self._handshakes.get(node)
        if greeting is None or body.get("in_reply_to") in range(1, greeting.number):
            return
        request_type = greeting.bodies.pop(0)["type"]
        if (body.get("type"), body.get("in_reply_to")) != (f"{request_type}_ok", greeting.number):
            raise NodeError(
                node,
                f"must reply to {request_type} with type {request_type}_ok and in_reply_to "
                f"{greeting.number}, not with:\n  {printable(message.line)}",
            )
        if greeting.bodies:
            self._send_handshake(node)
        else:
            del self._handshakes[node]
            self.network.down.discard(node)

    def _deliver(self) -> None:
        while self.network.deadline_ns <= self.now_ns:
            for message in self.network.deliver(self.now_ns):
                if message.receiver in self.services:
                    self._handle_service_request(message)
                elif message.receiver == INIT_CLIENT:
                    self._on_handshake_reply(message)
                else:
                    self.clients.receive(self.now_ns, message)

    def _handle_service_request(self, message: Message) -> None:
        name, request = message.receiver, message.parse()
        if request.src in self.services:  # Otherwise two services would reply to each other forever.
            raise NodeError(
                message.sender, f"used the name of a service as src:\n  {printable(message.line)}"
            )
        try:
            reply = self.services[name].answer(self.now_ns, request.src, request.body)
            if "msg_id" in request.body:
                reply["in_reply_to"] = request.body["msg_id"]
            self.network.send(self.now_ns, name, [encode_line(name, request.src, reply)])
        except RecursionError as error:
            raise malformed_line_error(message.sender, message.line, error) from None
        if self.services[name].stored_bytes > (max_bytes := self.settings.bounds.service_bytes):
            raise NodeError(
                message.sender, f"exceeded the {max_bytes:,}-byte capacity of {name}. Store less data."
            )
