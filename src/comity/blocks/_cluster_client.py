"""The client side of a simulated cluster: connections, and waiting in virtual time."""

from collections.abc import Callable
from typing import Any

import hiredis

from comity.blocks._cluster_history import CommandHistory, diverts
from comity.blocks.programs.net.traffic import Tap
from comity.blocks.programs.process.lives import refuse_in_forked_child
from comity.blocks.programs.process.output import current_process
from comity.checkers import Event
from comity.formats.calls import (
    Command,
    CommandError,
    IndeterminateError,
    argument_bytes,
    encode_command,
    error_of,
)
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.workloads.connection import RespConnection
from comity.units import MICROSECOND_NS, SECOND_NS

_STEP_NS = 250 * MICROSECOND_NS
"""How often a condition is checked. A message takes longer than this to reach another node."""
_REPLY_TIMEOUT_NS = 30 * SECOND_NS


def wait_until(
    cluster: Cluster,
    condition: Callable[[], object],
    timeout_ns: int,
    step: Callable[[int], None] | None = None,
) -> bool:
    """Let virtual time pass until `condition()` is true, and return whether that happened in time.

    `step` lets some nanoseconds pass. Without it, only the nodes run meanwhile.
    """
    world = cluster.world
    deadline_ns = world.now_ns + timeout_ns
    while not condition():
        if world.now_ns >= deadline_ns:
            return False
        if step is None:
            world.run_until(world.now_ns + _STEP_NS)
        else:
            step(_STEP_NS)
    return True


def _is_reply(parsed: Any) -> bool:
    """Return False for a RESP3 push that answers no command, such as an invalidation."""
    return not isinstance(parsed, hiredis.PushNotification) or parsed[0].endswith(b"subscribe")


class Connection(RespConnection):
    """A connection with one command at a time, which it records in the history."""

    def __init__(self, cluster: Cluster, history: CommandHistory, node: int, tap: Tap) -> None:
        super().__init__(cluster, node)
        if not self.node_is_listening:
            raise ConnectionRefusedError(f"node {node} is down, so the command was not sent")
        self.open("127.0.0.1:1")
        self._reader = hiredis.Reader(replyError=error_of)
        self._history, self._tap = history, tap
        self._replies: list[Any] = []
        self._invocation: Event | None = None
        self._diverted_by = ""
        self.transaction: set[bytes] = set()
        """Which of WATCH and MULTI are in effect."""

    @property
    def is_open(self) -> bool:
        """Whether the connection leads to the node's current process."""
        return bool(self.connection) and self.generation == self.cluster.processes[self.node].generation

    def send(self, command: Command) -> None:
        """Send a command, whose reply `reply` waits for."""
        refuse_in_forked_child()
        request, words = encode_command(command), list(map(argument_bytes, command))
        name = words[0].upper()
        if diverts(words):
            self._diverted_by = name.decode()
        after = self._diverted_by or ("MULTI" if b"MULTI" in self.transaction else "")
        self._invocation = self._history.invoke(words, after)
        if name in (b"WATCH", b"MULTI"):
            self.transaction.add(name)
        elif len(words) == 1:
            ends_multi = name in (b"EXEC", b"DISCARD") and b"MULTI" in self.transaction
            if ends_multi or name == b"RESET":
                self.transaction.clear()
            elif name == b"UNWATCH":
                self.transaction.discard(b"WATCH")
        self._replies.clear()
        self._tap.sent(current_process(), request)
        self.write(request)

    def reply(self) -> Any:
        """Wait for the reply and return it. Raises `CommandError`."""
        if not wait_until(self.cluster, lambda: self._replies or not self.connection, _REPLY_TIMEOUT_NS):
            self.close()
        if not self._replies:
            self.transaction.clear()
            raise IndeterminateError(
                f"INDETERMINATE node {self.node} did not reply; the command may have been executed"
            )
        if isinstance(reply := self._replies[0], CommandError):
            raise reply
        return reply

    def received(self, connection: int, data: bytes) -> None:
        self._tap.received(data)
        self._replies.extend(filter(_is_reply, self.parse_replies(data)))
        if self._replies and self._invocation is not None:
            self._history.complete(self._invocation, self._replies[0])
            self._invocation = None

    def disconnected(self) -> None:
        self.connection = 0
