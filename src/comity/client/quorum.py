"""Sends signed requests to all replicas of a Byzantine keyspace. `BftClient` verifies their replies."""

import asyncio
import secrets
import ssl
import time
from collections import deque
from typing import Literal, NamedTuple

from comity.client.topology import parse_address
from comity.formats import resp
from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.client import BftClient, SignedReply
from comity.store.execution import POSTPONED
from comity.system.dialing import open_stream

MAX_BATCH_COMMANDS = 1024
"""The maximum number of commands in one signed request."""
ARGUMENT_OVERHEAD, REQUEST_OVERHEAD = 5, 1024
"""Upper bounds on the encoding overhead of one argument and of one signed request, in bytes."""
MAX_REPLY_BYTES = 256 << 20
"""The size limit of a signed reply. A larger one is treated as an error of that replica."""
RETRY_S = 0.1
"""The pause before reconnecting to a replica."""
LOG_POSITION_MAX_AGE_S = 5.0
"""After this long without a verified reply, the client first sends an empty request to learn the current log
position. Replicas reject a request that names too old a position.
"""


class QueuedCommand(NamedTuple):
    """A command that is waiting to be batched into a signed request."""

    args: list[bytes]
    protocol: Literal[2, 3]
    size: int
    """An upper bound on the bytes that the command adds to a signed request."""
    until_s: float
    """The monotonic time at which the command times out."""
    reply: asyncio.Future[bytes]


class Quorum:
    """A client session that sends signed requests to all replicas of a Byzantine keyspace, one request at a
    time. Commands that arrive during a request are batched into the next one.
    """

    def __init__(self, charter: Charter, secret: bytes, call_s: float, tls: ssl.SSLContext | None) -> None:
        self.charter, self.call_s, self.tls = charter, call_s, tls
        self.bft_client = BftClient(charter, secret, secrets.token_bytes(16))
        self.max_bytes = charter.options.block_bytes - REQUEST_OVERHEAD
        self.last_errors: dict[int, str] = {}
        """The last error from each replica. These are unsigned, and so are used only in messages."""
        self._queued_commands: deque[QueuedCommand] = deque()
        self._submitted = asyncio.Event()
        self._request = b""
        """The encoded signed request in flight, or b"" if there is none."""
        self._send_due_by_node = {node: asyncio.Event() for node in charter.replicas}
        """For each replica, an event that is set when the current request should be sent to it."""
        self._verified_reply: asyncio.Future[SignedReply] | None = None
        self._log_position_expires_s = 0.0

    def submit(self, args: list[bytes], protocol: Literal[2, 3]) -> asyncio.Future[bytes]:
        """Queue a command and return a future of its reply. Commands execute in submission order."""
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        size = sum(map(len, args)) + ARGUMENT_OVERHEAD * (len(args) + 1)
        if size > self.max_bytes:
            reply.set_result(
                resp.error(f"ERR command exceeds the limit of {self.max_bytes} bytes: nothing was done")
            )
        else:
            self._queued_commands.append(
                QueuedCommand(args, protocol, size, time.monotonic() + self.call_s, reply)
            )
            self._submitted.set()
        return reply

    async def run(self) -> None:
        """Send requests and maintain the connections to all replicas, until cancelled."""
        await asyncio.gather(self._send_batches(), *map(self._maintain_connection, self.charter.replicas))

    async def _send_batches(self) -> None:
        while await self._submitted.wait():
            while self._queued_commands:
                until_s = self._queued_commands[0].until_s
                fresh = time.monotonic() < min(self._log_position_expires_s, until_s)
                if fresh or await self._execute([], 2, until_s) is not None:
                    taken = self._next_batch()
                    replies = await self._execute([each.args for each in taken], taken[0].protocol, until_s)
                    replies = replies or [
                        self._error("INDETERMINATE", "the command may have been executed, or may still be")
                    ] * len(taken)
                else:
                    taken, replies = (
                        [self._queued_commands.popleft()],
                        [self._error("CLUSTERDOWN", "nothing was done")],
                    )
                self._answer(taken, replies)
            self._submitted.clear()

    def _answer(self, taken: list[QueuedCommand], replies: list[bytes]) -> None:
        """Deliver the replies of a request. Queue again the commands that its block had no budget for."""
        for each, reply in reversed(list(zip(taken, replies, strict=True))):
            if reply == POSTPONED:
                self._queued_commands.appendleft(each)
            elif not each.reply.done():
                each.reply.set_result(reply)

    def _next_batch(self) -> list[QueuedCommand]:
        waiting, room, protocol = self._queued_commands, self.max_bytes, self._queued_commands[0].protocol
        taken: list[QueuedCommand] = []
        while (
            waiting
            and len(taken) < MAX_BATCH_COMMANDS
            and waiting[0].size <= room
            and waiting[0].protocol == protocol
        ):
            taken.append(waiting.popleft())
            room -= taken[-1].size
        return taken

    async def _execute(
        self, commands: list[list[bytes]], protocol: Literal[2, 3], until_s: float
    ) -> list[bytes] | None:
        """Send a signed request. Return the replies that enough replicas agree on, or None at `until_s`."""
        self._log_position_expires_s = 0.0
        if time.monotonic() >= until_s:
            return None
        self._request = _encode_command(self.bft_client.order(commands, protocol))
        self._verified_reply = asyncio.get_running_loop().create_future()
        for due in self._send_due_by_node.values():
            due.set()
        await asyncio.wait([self._verified_reply], timeout=until_s - time.monotonic())
        self._request = b""
        if not self._verified_reply.done():
            return None
        self._log_position_expires_s = time.monotonic() + LOG_POSITION_MAX_AGE_S
        return self._verified_reply.result().replies

    def _error(self, code: str, outcome: str) -> bytes:
        details = "".join(f"; node {node}: {text}" for node, text in sorted(self.last_errors.items()))
        return resp.error(
            f"{code} did not receive {self.charter.max_faulty + 1} matching replies in time: "
            f"{outcome}{details}"
        )

    async def _maintain_connection(self, node: int) -> None:
        """Keep a connection to one replica, and send it the newest request once it has answered the last."""
        silent = "no response" if self.tls else "no response (if the node uses TLS, pass its CA certificate)"
        while await self._send_due_by_node[node].wait():
            try:
                await self._run_connection(node)
            except (OSError, EOFError, ValueError) as error:
                self.last_errors[node] = ascii(str(error) or silent)[1:-1][:200]
            await asyncio.sleep(RETRY_S)
            if self._request:
                self._send_due_by_node[node].set()
            else:
                self._send_due_by_node[node].clear()

    async def _run_connection(self, node: int) -> None:
        host, port = parse_address(self.charter.replicas[node].redis)
        reader, writer = await open_stream(host, port, self.tls, self.call_s)

        async def call(data: bytes) -> bytes:
            async with asyncio.timeout(self.call_s):
                writer.write(data)
                await writer.drain()
                line = await reader.readline()
                if line[:1] == b"$" and 0 <= int(line[1:]) <= MAX_REPLY_BYTES:
                    return (await reader.readexactly(int(line[1:]) + 2))[:-2]
            if line != resp.OK:
                raise ValueError(line[1:].strip().decode(errors="replace"))
            return b""

        try:
            await call(_encode_command(self.bft_client.greeting))
            self.last_errors.pop(node, None)
            while await self._send_due_by_node[node].wait():
                self._send_due_by_node[node].clear()
                if (
                    self._request
                    and (believed := self.bft_client.on_reply(await call(self._request)))
                    and self._verified_reply
                ):
                    self._verified_reply.set_result(believed)
        finally:
            writer.transport.abort()


def _encode_command(args: list[bytes]) -> bytes:
    return resp.array([resp.bulk(word) for word in args])
