"""Background clients that check client-side caching for missed invalidations, and Pub/Sub for lost,
duplicated or reordered messages.
"""

from collections import deque
from typing import Any

import hiredis

from comity.node.groups.local import LogReplicaBase
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import Process
from comity.simulator.workloads.clients import encode_command
from comity.simulator.workloads.connection import RespConnection
from comity.simulator.workloads.published_messages import Inbox, Published
from comity.units import MILLISECOND_NS

TICK_NS = 40 * MILLISECOND_NS
TIMEOUT_TICKS = 160
"""The number of ticks with a reply outstanding after which the client closes its connection."""
NOTICE_TICKS = 100
"""How long after recovery a subscriber that has missed a message may stay connected."""
CHANNEL = "news"
CACHED_KEY_COUNT = 4
"""Number of keys cached. Other clients write them constantly."""


class TrackingClient(RespConnection):
    """A client that caches reads with CLIENT TRACKING and publishes to a channel that it subscribes to."""

    def __init__(self, cluster: Cluster, node: int, published: dict[str, Published]) -> None:
        super().__init__(cluster, node)
        self.cache: dict[str, Any] = {}
        """Key -> the value read, until it is invalidated."""
        self.expected_replies: deque[str | Published] = deque()
        """For each outstanding reply, the key being read, the message being published, or ""."""
        self.published, self.inbox = published, Inbox(published)
        self.last_sequence: dict[str, int] = {}
        """The last sequence number received from each publishing connection."""
        self.published_count = 0
        self._ticks_waiting = 0
        cluster.world.after(TICK_NS, self._tick)

    def _connect(self) -> None:
        if not self.node_is_listening:
            return
        self.open(f"listener{self.node}")
        self.last_sequence.clear()
        self.inbox = Inbox(self.published)
        self._send("HELLO", 3)
        self._send("CLIENT", "TRACKING", "ON")
        self.write(encode_command("SUBSCRIBE", CHANNEL))

    def _send(self, *words: str | int, subject: str | Published = "") -> None:
        self.expected_replies.append(subject)
        self.write(encode_command(*words))

    def _tick(self) -> None:
        """Reconnect or time out if needed. If no reply is outstanding, start a BLPOP that will be abandoned,
        publish a message, and read the next key unless it is cached.

        In a case with zones, the ticks stop when the faults end.
        """
        if self.cluster.healed and self.cluster.case.settings.zones:
            return  # With latencies above a tick, constant traffic would keep the replicas from converging.
        self.cluster.world.after(TICK_NS, self._tick)
        if not self.connection:
            self._connect()
            return
        self._ticks_waiting = self._ticks_waiting + 1 if self.expected_replies else 0
        if self._ticks_waiting > TIMEOUT_TICKS:
            self.close()
        elif not self.expected_replies:
            self._abandon_blocking_pop()
            self._publish()
            key = f"{self.cluster.trial.prefix}register{self.published_count % CACHED_KEY_COUNT}"
            if key not in self.cache:
                self._send("GET", key, subject=key)

    def _publish(self) -> None:
        self.published_count += 1
        text = f"{self.connection} {self.published_count}"
        self.published[text] = Published(self.cluster.world.now_ns)
        self._send("PUBLISH", CHANNEL, text, subject=self.published[text])

    def _abandon_blocking_pop(self) -> None:
        """Start a BLPOP that never completes on a new connection, and disconnect soon after."""
        process = self.cluster.processes[self.node]
        if process.host is None:
            return
        visitor = self.cluster.new_connection(self)
        process.deliver(self.generation, process.host.client_input.on_connect, visitor, f"visitor{self.node}")
        self.cluster.send_bytes(process, self.generation, visitor, encode_command("BLPOP", "nothing", 0))
        self.cluster.world.after(TICK_NS // 2, self._disconnect_visitor, process, self.generation, visitor)

    def _disconnect_visitor(self, process: Process, generation: int, visitor: int) -> None:
        """Close `visitor`, the extra connection that `_abandon_blocking_pop` opened."""
        self.cluster.forget_connection(visitor)
        if process.host is not None:
            process.deliver(generation, process.host.client_input.on_disconnect, visitor)

    def disconnected(self) -> None:
        """Clear the cache, because invalidations stop with the connection."""
        self.connection = self._ticks_waiting = 0
        self.cache.clear()
        self.expected_replies.clear()

    def received(self, connection: int, data: bytes) -> None:
        """Handle push messages, and cache the replies to reads."""
        if connection != self.connection:
            return
        for reply in self.parse_replies(data):
            if isinstance(reply, hiredis.PushNotification):
                self._on_push(list(reply))
            elif not self.expected_replies:  # SUBSCRIBE has failed.
                self.close()
                return
            elif (subject := self.expected_replies.popleft()) and not isinstance(reply, Exception):
                if isinstance(subject, Published):
                    subject.replied_ns = self.cluster.world.now_ns
                else:
                    self.cache[subject] = reply

    def _on_push(self, message: list[Any]) -> None:
        if message[0] == "invalidate":
            for key in [*self.cache] if message[1] is None else message[1]:
                self.cache.pop(key, None)
        elif message[0] == "subscribe":
            self.inbox.confirmed_ns = self.cluster.world.now_ns
        elif message[0] == "message":
            if complaint := self.inbox.add(message[2]):
                raise ViolationFound("message", complaint, self.node)
            who, _, number = message[2].partition(" ")
            if int(number) <= self.last_sequence.get(who, 0):
                raise ViolationFound(
                    "message",
                    f"message {number} from {who} was repeated or out of order "
                    f"(after {self.last_sequence[who]})",
                    self.node,
                )
            self.last_sequence[who] = int(number)

    def check(self) -> None:
        """Check the cache and the messages after recovery. Raises `ViolationFound`."""
        self._check_cache()
        world = self.cluster.world
        until_ns = world.now_ns
        while self.connection and (missing := self.inbox.missing(until_ns)):
            if world.now_ns > until_ns + NOTICE_TICKS * TICK_NS:
                detail = f"a subscriber has missed message {missing[0]} and is still connected"
                raise ViolationFound("message", detail, self.node)
            world.run_until(world.now_ns + TICK_NS)

    def _check_cache(self) -> None:
        host = self.cluster.processes[self.node].host
        if host is None or not self.connection:
            return
        for key, cached in self.cache.items():
            served = host.router.tables[0].route_key(key.encode())
            found = served.machine.context.get(key.encode()) if isinstance(served, LogReplicaBase) else None
            now = bytes(found).decode("utf-8", "surrogateescape") if found is not None else None
            if not isinstance(served, LogReplicaBase) or cached != now:
                raise ViolationFound(
                    "cache", f"{key} is cached as {cached!r} but its value is {now!r}", self.node
                )
