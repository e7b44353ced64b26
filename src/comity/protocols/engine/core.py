"""Execution of commands on an external backend: read the values, apply the commands, compare-and-set.

Waiting keys are batched into one read and one write, and all commands on a key into one change. A key that
another node changed in between is read again. A write with an unknown outcome is never retried.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from typing import Any, Protocol

from comity.protocols.engine.contract import (
    ANSWER_BYTES,
    ANY,
    MARKS,
    PLACE_BYTES,
    Abilities,
    Ask,
    EngineError,
    Fenced,
    Rejected,
    Row,
    Space,
    Unavailable,
    place_of,
)
from comity.protocols.engine.options import EngineOptions
from comity.replica import (
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
    Answered,
    CoreContext,
    Effects,
    InvariantBroken,
    KeyedCore,
    KeyOperation,
    NodeId,
    Outcome,
    Refused,
    Reply,
    RequestId,
    Unknown,
    View,
)
from comity.replica.keyed import Cells, RegisterSemantics

RETRY_NS = 100_000_000
"""The pause before further backend calls after a failure that may be temporary."""
FENCED = Refused("fenced")
"""The outcome of an operation that the backend refused because this node's epoch is out of date."""
LARGE_VALUE_BYTES, MAX_LARGE_VALUE_KEYS = 16 << 10, 1000
"""The size above which a value's size is remembered, and the maximum number of keys remembered."""

Outcomes = dict[RequestId, Outcome]


class Semantics(RegisterSemantics, Protocol):
    """Register semantics with the additional queries that an external backend needs."""

    def overwrites(self, payload: Any) -> bool:
        """Return True if `payload` is a blind write that always leaves a value, so no read is needed."""

    def expiry(self, value: bytes | None) -> tuple[int, int]:
        """Return the times (ms) at which the first part of `value`, and all of it, expire; 0 means never."""


class EngineCore(KeyedCore):
    """One node's executor for a group in an external backend. It has no durable state and no peers."""

    ask: Ask
    """Runs a blocking backend call asynchronously. Set by `attach`."""
    space = Space("", 0)
    """This group's namespace in the backend, with the fencing epoch that its calls carry."""
    marks_changed_keys = False
    """Whether the keyspace is being migrated, so that each write must also store a marker row that flags its
    key as changed. The node sets this attribute.
    """

    def __init__(
        self, context: CoreContext, options: EngineOptions, cells: Cells, semantics: Semantics
    ) -> None:
        super().__init__()
        self.context, self.options, self.semantics = context, options, semantics
        self.abilities: Abilities | None = None
        """The backend's features and limits, or None until a call has fetched them."""
        self.last_error = ""
        """The error of the last failed backend call, or "" once a call has succeeded. `Fenced` does not count
        as a failure.
        """
        self.large_value_sizes: OrderedDict[bytes, int] = OrderedDict()
        """The size of each value that exceeded `LARGE_VALUE_BYTES` when this node last read or wrote it."""
        self.keys_with_ttl: list[bytes] = []
        """The keys just read from the backend that have a TTL. The node drains this list."""
        self.counts = {"calls": 0, "conflicts": 0, "failures": 0, "fenced": 0}
        self._view = context.view
        self._key_by_request: dict[RequestId, bytes] = {}
        self._operations_by_key: dict[bytes, OrderedDict[RequestId, KeyOperation]] = {}
        """All unanswered operations, by key."""
        self._ready_keys: OrderedDict[bytes, None] = OrderedDict()
        """The keys that have queued client operations and are not part of a backend call in flight, oldest
        first.
        """
        self._keys_in_flight: dict[bytes, int] = {}
        """The keys in a backend call in flight, each with the last client request that the call covers. Later
        requests need a fresh read.
        """
        self._sent_requests: set[RequestId] = set()
        """The requests whose changes are part of a backend write in flight."""
        self._calls_in_flight = 0
        self._needs_backoff = False

    # -- operations

    def attach(self, ask: Ask, space: Space) -> None:
        """Connect this core to its backend. The node calls this before `start`.

        These are not constructor arguments because all keyed protocols share one `build` signature.
        """
        self.ask, self.space = ask, space

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Queue an operation for the next backend call."""
        key = self._key_by_request[request] = operation.key
        self._operations_by_key.setdefault(key, OrderedDict())[request] = operation
        if key not in self._keys_in_flight:
            self._ready_keys[key] = None

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """Cancel a timed-out request. Its outcome is unknown if it may be part of a write already sent."""
        sent = request in self._sent_requests or request not in self._key_by_request
        self._forget_request(request)
        return Unknown("deadline") if sent else self._rejection(self.last_error or "the request timed out")

    def _rejection(self, why: object, reason: str = REASON_BUSY) -> Refused:
        return Refused(reason, f"the engine of '{self.context.group}': {why}")

    def _forget_request(self, request: RequestId) -> None:
        if (key := self._key_by_request.pop(request, None)) is not None:
            self._sent_requests.discard(request)
            del self._operations_by_key[key][request]
            if not self._operations_by_key[key]:
                del self._operations_by_key[key]
                self._ready_keys.pop(key, None)

    def _finish_key(self, key: bytes, outcomes: Outcomes) -> None:
        """Finish a key's backend call: reply with `outcomes`, and requeue any remaining operations."""
        del self._keys_in_flight[key]
        for request, outcome in outcomes.items():
            self._forget_request(request)
            self.effects.reply.append(Reply(request, outcome))
        if key in self._operations_by_key:
            self._ready_keys[key] = None

    # -- calls

    def take(self, now_ns: int) -> Effects:
        """Start backend calls for the keys with queued operations, up to the `in_flight` option, and return
        the turn's effects.
        """
        if self._needs_backoff:
            self._needs_backoff, self.deadline_ns = False, now_ns + RETRY_NS
        max_keys = self.abilities.keys_at_once // 2 if self.abilities else 1  # The other half is for marks.
        for _ in range(self.options.in_flight - self._calls_in_flight):
            # While another call is in flight, only a full batch is worth sending.
            if (
                len(self._ready_keys) >= (max_keys if self._calls_in_flight else 1)
                and self.deadline_ns == NEVER
            ):
                self._start_batch(list(islice(self._ready_keys, max_keys)))
        if self._ready_keys and not self._calls_in_flight:
            self.deadline_ns = now_ns if self.deadline_ns == NEVER else self.deadline_ns
        return super().take(now_ns)

    def _start_batch(self, keys: list[bytes]) -> None:
        """Start a backend call for `keys`: a read, or a write at once if no key needs reading.

        Until the backend's features and limits are known, the call asks for those instead.
        """
        for key in keys:
            del self._ready_keys[key]
            self._keys_in_flight[key] = next(reversed(self._operations_by_key[key]))
        # After a failure, read even before a blind write. A failed read leaves no outcome in doubt.
        unknown = [key for key in keys if self.last_error or not self._has_only_blind_writes(key)]
        space, places = self.space, list(map(place_of, unknown))
        if self.abilities is None:
            self._call_backend(keys, lambda engine: engine.abilities, partial(self._on_abilities, keys))
        elif unknown:
            self._call_backend(
                keys,
                lambda engine: engine.read(space, places),
                partial(self._apply_operations, keys, unknown),
            )
        else:
            self._apply_operations(keys, [], [])

    def expired(self, row: Row) -> bool:
        """Return True if the whole value of `row` has expired."""
        return 0 < self.semantics.expiry(row.value)[1] <= self.context.wall_ms()

    def _has_only_blind_writes(self, key: bytes) -> bool:
        """Return True if all operations waiting on `key` overwrite it, so that it need not be read."""
        return all(self.semantics.overwrites(each.payload) for each in self._operations_by_key[key].values())

    def _call_backend(
        self, keys: list[bytes], call: Callable[[Any], Any], then: Callable[[Any], None]
    ) -> None:
        """Run `call` on the backend for `keys`, and pass its result to `then` if it succeeds."""

        def done(result: Any) -> None:
            self._calls_in_flight -= 1
            if self.last_error:
                self.context.note("engine is back")
            self.last_error = ""
            then(result)

        self._calls_in_flight += 1
        self.counts["calls"] += 1
        self.ask(call, done, partial(self._on_call_failed, keys))

    def _on_abilities(self, keys: list[bytes], abilities: Abilities) -> None:
        self.abilities = abilities
        for key in keys:
            self._finish_key(key, {})

    def _apply_operations(self, keys: list[bytes], unknown: list[bytes], found: list[Row]) -> None:
        """Apply the waiting operations to the rows that were read, and write the changed rows in one call.

        Operations that change nothing are answered at once. Keys that do not fit in the call are requeued.
        """
        assert self.abilities is not None
        known, unread = dict(zip(unknown, found, strict=False)), set(unknown[len(found) :])
        rows: list[Row] = []
        pending: dict[bytes, Outcomes] = {}
        room, work = self.abilities.value_bytes, ANSWER_BYTES
        for key in keys:
            if key in unread or work <= 0 or key not in self._operations_by_key:
                self._finish_key(key, {})
                continue
            before = known.get(key) or Row(place_of(key), None, ANY)
            value, outcomes, work = self._evaluate(key, before.value, work)
            size = 3 * len(before.place) + len(value or b"")
            if value == before.value:
                self._finish_key(key, outcomes)
            elif rows and size > room:
                self._finish_key(key, {})
            else:
                room -= size
                rows.append(Row(before.place, value, before.version, self.semantics.expiry(value)[1]))
                pending[key] = outcomes
                self._sent_requests.update(outcomes)
        if rows:
            self._write(rows, pending)

    def _evaluate(self, key: bytes, value: bytes | None, work: int) -> tuple[bytes | None, Outcomes, int]:
        """Apply a key's queued operations to `value`, and return (new value, outcomes, remaining budget).

        `work` is a budget in bytes, which each reply and resulting value uses up. Operations beyond it stay
        queued.
        """
        assert self.abilities is not None
        now_ms, last, abilities = self.context.wall_ms(), self._keys_in_flight[key], self.abilities
        first_ms, last_ms = self.semantics.expiry(value)
        if first_ms:
            self.keys_with_ttl.append(key)
        if 0 < last_ms <= now_ms:
            # Delete it before replying, or a node with a slower clock would show it again.
            value = None
        outcomes: Outcomes = {}
        for request, operation in self._operations_by_key[key].items():
            if request > last or work <= 0:
                break
            try:
                after, reply = self.semantics.change(operation.payload, value, now_ms)
            except ValueError as error:
                outcomes[request] = self._rejection(
                    f"the stored row is not in comity's format: {error}", REASON_INVALID
                )
                continue
            work -= len(reply) + len(after or b"")
            if after is not None and (len(after) > abilities.value_bytes or len(key) > abilities.key_bytes):
                limits = (
                    f"the limits are {abilities.key_bytes} bytes per key "
                    f"and {abilities.value_bytes} bytes per value"
                )
                limits += "; split the value, or store it in a raft keyspace"
                outcomes[request] = self._rejection(f"{key[:64]!r} is too large: {limits}", REASON_INVALID)
            else:
                value, outcomes[request] = after, Answered(reply)
        if value is not None and len(value) > LARGE_VALUE_BYTES:
            self.large_value_sizes[key] = len(value)
            if len(self.large_value_sizes) > MAX_LARGE_VALUE_KEYS:
                self.large_value_sizes.popitem(last=False)
        else:
            self.large_value_sizes.pop(key, None)
        return value, outcomes, work

    def _write(self, rows: list[Row], pending: dict[bytes, Outcomes]) -> None:
        """Send the changed rows to the backend, with their marker rows during a migration. `pending` holds
        each key's replies, to be sent if its row is written.
        """
        space = self.space
        if self.marks_changed_keys:
            rows += [Row(place_of(row.place[PLACE_BYTES:], MARKS), b"", ANY) for row in rows]
        self._call_backend(
            list(pending), lambda engine: engine.write(space, rows), partial(self._on_write_finished, pending)
        )

    def _on_write_finished(self, pending: dict[bytes, Outcomes], written: list[bool]) -> None:
        """Answer the operations whose rows were written, and requeue those that lost the compare-and-set."""
        for (key, outcomes), done in zip(pending.items(), written, strict=False):
            if not done:
                self._sent_requests.difference_update(outcomes)
                self.counts["conflicts"] += 1
            self._finish_key(key, outcomes if done else {})

    def _on_call_failed(self, keys: list[bytes], error: EngineError) -> None:
        """Handle a failed backend call.

        `Fenced` and `Rejected` refuse all operations on `keys`, and `Unavailable` requeues them. After any
        other error, the operations in the failed write have an unknown outcome, and the rest are requeued.
        """
        self._calls_in_flight -= 1
        fenced = isinstance(error, Fenced)
        self.counts["fenced" if fenced else "failures"] += 1
        if not fenced:
            if not self.last_error:
                self.context.note("engine failed", reason=str(error))
            self.last_error, self._needs_backoff = str(error), not isinstance(error, Rejected)
        for key in keys:
            waiting = list(self._operations_by_key.get(key, ()))
            sent = [request for request in waiting if request in self._sent_requests]
            self._sent_requests.difference_update(sent)
            match error:
                case Fenced():
                    self._finish_key(key, dict.fromkeys(waiting, FENCED))
                case Rejected():
                    self._finish_key(key, dict.fromkeys(waiting, self._rejection(error, REASON_INVALID)))
                case Unavailable():
                    self._finish_key(key, {})
                case _:
                    self._finish_key(key, dict.fromkeys(sent, Unknown(str(error))))

    # -- the rest of the contract

    def start(self, now_ns: int) -> None:
        """Do nothing: there is no local state to recover."""

    def view(self, now_ns: int, view: View) -> None:
        """Record the view, which does not affect the backend."""
        self._view = view

    def wake(self, now_ns: int) -> None:
        """End the backoff after a failed backend call."""
        if now_ns >= self.deadline_ns:
            self.deadline_ns = NEVER

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Ignore the message: nodes do not communicate in this protocol."""

    def persisted(self, now_ns: int, writes: int) -> None:
        """Do nothing: this core writes nothing to the WAL."""

    def client_value(self, cell: bytes) -> bytes | None:
        """Return the stored record `cell` unchanged, because a backend row holds only the client's value."""
        return cell

    @property
    def current(self) -> View:
        """The current view."""
        return self._view

    @property
    def settled(self) -> int:
        """The current epoch, because a view change moves no data."""
        return self._view.epoch

    def check(self) -> None:
        """Raise `InvariantBroken` unless every key with unanswered operations is either in a backend call or
        queued for the next one.
        """
        if self._operations_by_key.keys() - self._keys_in_flight.keys() != self._ready_keys.keys() or (
            self._keys_in_flight and not self._calls_in_flight
        ):
            raise InvariantBroken(f"keys of {self.context.group} are neither in a call nor queued")

    def status(self) -> Mapping[str, Any]:
        """Return the space's name, the last error and the call counters."""
        return {
            "role": "asks the engine",
            "space": self.space.name,
            "trouble": self.last_error,
            **self.counts,
        }
