"""Maelstrom's built-in services. The weakly consistent ones deliberately show the anomalies that
they allow.
"""

from collections import deque

import msgspec

from comity.replica import SeededRng
from comity.workbench.messages import (
    MALFORMED,
    NO_SUCH_KEY,
    NOT_SUPPORTED,
    OVERHEAD_BYTES,
    PRECONDITION_FAILED,
    Body,
    canonical,
)

RECENT_WRITES = 32
"""Maximum number of writes by which a weakly consistent store's reply may be stale."""
REPLICATION_DELAY_NS = 20_000_000
"""The replication delay of lww-kv, and the maximum clock skew between its replicas. A write replicates sooner
if more than `RECENT_WRITES` are waiting.
"""
REPLICAS = 5
"""The number of simulated replicas of lww-kv."""


def _error(code: int, text: str) -> Body:
    return {"type": "error", "code": code, "text": text}


def _apply_request(body: Body, value: bytes | None) -> tuple[Body, bytes | None]:
    """Apply a request to a register that holds the JSON `value`. Return the reply, and the value to write or
    None.
    """
    if body["type"] == "write":
        return {"type": "write_ok"}, canonical(body["value"])
    if value is None:
        if body["type"] == "read" or not body.get("create_if_not_exists"):
            return _error(NO_SUCH_KEY, "the key does not exist"), None
    elif body["type"] == "read":
        return {"type": "read_ok", "value": msgspec.Raw(value)}, None
    elif value != canonical(body["from"]):
        return _error(PRECONDITION_FAILED, "the key has a different value"), None
    return {"type": "cas_ok"}, canonical(body["to"])


class Service:
    """The base class of services, and itself lin-kv: a linearizable key-value store that replies
    immediately.
    """

    def __init__(self, stream: SeededRng) -> None:
        self.stream = stream
        self.stored_bytes = 0
        """The approximate memory that the keys and values use."""
        self.fields = {"read": ["key"], "write": ["key", "value"], "cas": ["key", "from", "to"]}
        """The supported request types, each with its required fields."""
        self.values: dict[bytes, bytes] = {}

    def answer(self, now_ns: int, client: str, body: Body) -> Body:
        """Validate a request and return its reply, which may be an error."""
        if (fields := self.fields.get(str(body.get("type")))) is None:
            return _error(NOT_SUPPORTED, f"this service supports {', '.join(self.fields)}")
        if any(name not in body for name in fields):
            return _error(MALFORMED, f"{body['type']} needs {', '.join(fields)}")
        return self.serve(now_ns, client, canonical(body.get("key")), body)

    def serve(self, now_ns: int, client: str, key: bytes, body: Body) -> Body:
        """Execute a valid request and return its reply. `key` is the request's key as canonical JSON."""
        reply, written = _apply_request(body, self.values.get(key))
        if written is not None:
            self.put(key, written)
        return reply

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value, and update the memory accounting."""
        old = self.values.get(key)
        self.stored_bytes += len(value) + (len(key) + OVERHEAD_BYTES if old is None else -len(old))
        self.values[key] = value


class Sequential(Service):
    """seq-kv: a sequentially consistent key-value store.

    A request that changes nothing may be served from a recent stale state, but never from one older than its
    client has already seen.
    """

    def __init__(self, stream: SeededRng) -> None:
        super().__init__(stream)
        self.version = 0
        """The number of the current state, which rises with each request that tries to change a value."""
        self.version_by_client: dict[str, int] = {}
        """The state that served each client's last request."""
        self.undo_log: deque[tuple[int, bytes, bytes | None]] = deque(maxlen=RECENT_WRITES)
        """The undo log of recent writes, as (version, key, previous value)."""

    def serve(self, now_ns: int, client: str, key: bytes, body: Body) -> Body:
        oldest = max(self.version_by_client.get(client, 0), self.version - len(self.undo_log))
        version = self.stream.between(oldest, self.version)
        since = (old for made, changed, old in self.undo_log if made > version and changed == key)
        value = next(since, self.values.get(key))
        reply, written = _apply_request(body, value)
        if written not in (None, value):
            version = self.version = self.version + 1
            self.undo_log.append((version, key, self.values.get(key)))
            reply = super().serve(now_ns, client, key, body)
        self.version_by_client[client] = version
        return reply


class LastWriteWins(Service):
    """lww-kv: a random replica serves each request. Writes replicate after a delay, and the later timestamp
    wins.
    """

    def __init__(self, stream: SeededRng) -> None:
        super().__init__(stream)
        self.clock_skews_ns = [stream.below(REPLICATION_DELAY_NS) for _ in range(REPLICAS)]
        self.stamps: dict[bytes, int] = {}
        """The timestamp of each key's replicated value."""
        self.unreplicated_writes: deque[tuple[int, int, bytes, bytes]] = deque()
        """The writes not yet replicated, as (time, replica, key, value)."""

    def serve(self, now_ns: int, client: str, key: bytes, body: Body) -> Body:
        spreading = self.unreplicated_writes
        while spreading and (
            spreading[0][0] + REPLICATION_DELAY_NS <= now_ns or len(spreading) > RECENT_WRITES
        ):
            written_ns, origin, changed, new = spreading.popleft()
            if (stamp := written_ns + self.clock_skews_ns[origin]) >= self.stamps.get(changed, 0):
                self.stamps[changed] = stamp
                self.put(changed, new)
        replica = self.stream.below(REPLICAS)
        own = (write[3] for write in reversed(spreading) if write[1:3] == (replica, key))
        reply, written = _apply_request(body, next(own, self.values.get(key)))
        if written is not None:
            spreading.append((now_ns, replica, key, written))
        return reply


class Timestamps(Service):
    """lin-tso: a timestamp oracle that returns strictly increasing integers."""

    def __init__(self, stream: SeededRng) -> None:
        super().__init__(stream)
        self.fields = {"ts": []}
        self.last_timestamp = -1

    def serve(self, now_ns: int, client: str, key: bytes, body: Body) -> Body:
        self.last_timestamp += 1
        return {"type": "ts_ok", "ts": self.last_timestamp}


SERVICES: dict[str, type[Service]] = {
    "lin-kv": Service,
    "seq-kv": Sequential,
    "lww-kv": LastWriteWins,
    "lin-tso": Timestamps,
}
