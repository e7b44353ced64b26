"""Blocking commands, such as BLPOP and XREAD BLOCK.

A client blocks on the node that it is connected to. Its command is executed normally, and if it finds nothing
it is retried when one of its keys changes. Without a local log replica the node cannot observe changes, so it
polls instead. A change wakes this node's clients in arrival order, and disconnected clients are never
retried.

A change wakes one client for each data type and consumer group that clients wait for, and each client that
succeeds wakes two more. This serves many clients quickly with few wasted attempts. Reads consume nothing, so
a change wakes all blocked readers. No client is woken for a list or sorted set that is already empty again.
Only an attempt that finds nothing ends such a chain. A client that leaves otherwise wakes the next ones.

A null reply promises that an attempt was executed and found nothing. Until one has been, the command outlasts
a short timeout, and it ends with an error like any other command that cannot be executed. So does a client
whose attempts have not been executed, or whose replica has not kept up, for the request deadline.
"""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import SUPPORTED
from comity.node.auth.acl import AWAITS_LEASE
from comity.node.clients.command_info import ADDS, READ, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.dispatch.local import Commands
from comity.node.dispatch.removals import only_removes
from comity.node.groups.base import GroupHandle, RemoteGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.errors import HELD, MOVED, NO_QUORUM, PARK_TIMEOUT
from comity.node.runtime.interruptions import Interruption
from comity.node.runtime.ranked_set import RankedSet
from comity.node.runtime.timers import TimerId
from comity.replica import LINEARIZABLE, NEVER
from comity.store.command import Command
from comity.store.command_table import keys_of
from comity.store.errors import CommandError
from comity.store.types.blocking import parse_timeout_ms, parse_timeout_seconds
from comity.store.types.registry import TYPE_BY_GROUP
from comity.store.types.streams.read_options import option_value, streams_position
from comity.units import MILLISECOND_NS

NULL_REPLIES = (b"*-1\r\n", b"$-1\r\n", b"_\r\n")
"""The null replies with which a blocking command reports that it found nothing."""

POLL_MIN_NS = 50 * MILLISECOND_NS
"""The initial polling interval, as when this node cannot observe changes to the keys. Once an attempt has
found nothing, it doubles each time, up to `POLL_MAX_NS`.
"""
POLL_MAX_NS = 1000 * MILLISECOND_NS

WaitKey = tuple[int, bytes]
"""A key that clients block on, as (group ID, key)."""

_STREAM_ID = re.compile(rb"\d+-\d+")


class Waiter(msgspec.Struct, eq=False):
    """The state of one client's blocking command, which is attempted repeatedly until it succeeds or times
    out.
    """

    request: ClientRequest
    """The request for the most recent attempt to execute the command."""
    args: list[bytes]
    """The command, in which each `$` of an XREAD is replaced by a stream ID before the first attempt."""
    keys: tuple[WaitKey, ...] = ()
    """The keys whose changes trigger a retry."""
    arrival: int = 0
    """The command's position among all blocking commands of this node."""
    blocked: bool = False
    """Whether an attempt has found nothing or had to be postponed, so that the client is now blocked."""
    wait_class: bytes = b""
    """The data type and consumer group that the client waits for. Clients that wait on the same key with the
    same wait class are served in order.
    """
    in_flight: bool = False
    """Whether an attempt has been submitted and is not answered yet."""
    deadline_ns: int = NEVER
    """The time at which the command's own timeout ends."""
    found_nothing: bool = False
    """Whether an attempt has been executed and found nothing, which justifies a null reply."""
    owes_wake: bool = False
    """Whether the keys may have data that the latest attempt was meant to take, and has not found missing."""
    has_seen_data: bool = False
    """Whether a check of the single keys has found data just before the latest attempt."""
    give_up_ns: int = 0
    """The request deadline, until which the command is retried in any case if no attempt is executed."""
    refused_since_ns: int = NEVER
    """The start of the first of the latest attempts, if none of them was executed."""
    poll_ns: int = POLL_MIN_NS
    """The delay before the next retry, if the client has to poll."""
    unblock_reply: bytes = b""
    """The reply set by CLIENT UNBLOCK, which is sent unless an attempt in flight succeeds. It is empty if the
    client is to get the timeout reply.
    """
    finished: bool = False
    """Whether the client has been answered, has disconnected, or has had its command requeued."""
    on_attempt_answered: Callable[[], None] | None = None
    """Called once, when the attempt in flight is answered."""

    @property
    def expires_ns(self) -> int:
        """The time from which no more attempts are made."""
        return self.deadline_ns if self.found_nothing else max(self.deadline_ns, self.give_up_ns)

    def last_reply(self, error: bytes = PARK_TIMEOUT) -> bytes:
        """Return the reply that ends the wait without data. It is `error` if no attempt was executed."""
        null = resp.null_array(self.request.connection.protocol)
        return self.unblock_reply or (null if self.found_nothing else error)


@dataclass(eq=False)
class BlockedClients(Commands):
    """The executor of blocking commands, and the table of this node's blocked clients."""

    waiters: dict[int, Waiter] = field(default_factory=dict)
    """The blocked clients by connection number."""
    writes_in_flight: dict[int, Waiter] = field(default_factory=dict)
    """The waiters whose attempt to consume data is submitted and not answered yet, by connection number."""
    _waiters_by_key: dict[WaitKey, dict[int, Waiter]] = field(default_factory=dict)
    """The waiters for each key, by connection number, in the order of their arrival."""
    _groups: dict[int, tuple[GroupHandle, int]] = field(default_factory=dict)
    """For each replication group with keys that clients block on, the replica or proxy that served it at the
    last check, and its `swap_epoch`, which SWAPDB increases. If either has changed, the clients register
    again.
    """
    _idle: dict[WaitKey, dict[bytes, RankedSet[Waiter]]] = field(default_factory=dict)
    """The waiters without an attempt in flight, by key and `Waiter.wait_class`, ranked by arrival."""
    _consumer_counts: Counter[WaitKey] = field(default_factory=Counter)
    """For each key that has any, the number of its waiters that run XREADGROUP."""
    _arrivals: int = 0
    _timeouts: RankedSet[Waiter] = field(default_factory=RankedSet)
    _polls: RankedSet[Waiter] = field(default_factory=RankedSet)
    _wakes: deque[tuple[WaitKey, bytes, int]] = field(default_factory=deque)
    """The arguments of the calls of `_wake` that are not completed. The first is in progress."""
    _catalogue_version: int = 0
    """The catalogue version with which `tick` last checked the routes of the blocked clients."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BLOCKED_CLIENTS, self.on_timer)

    # -- attempts

    def submit(self, request: ClientRequest) -> None:
        """Make the first attempt of a blocking command."""
        args = request.commands[0]
        self._arrivals += 1
        waiter = Waiter(request, args, arrival=self._arrivals, wait_class=_wait_class(request.info, args))
        if request.info.kind == READ and (ends := _last_ids_command(args)):
            self._submit(waiter, ends, partial(self._on_last_ids, waiter))
        else:
            self._attempt(waiter)

    def _attempt(self, waiter: Waiter) -> None:
        """Execute a waiter's command once."""
        self._register(waiter)  # Register first, so that a write later in the same log entry is not missed.
        waiter.owes_wake = True
        self._submit(waiter, waiter.args, partial(self._on_reply, waiter))

    def _submit(
        self, waiter: Waiter, args: list[bytes], finish: Callable[[list[bytes]], list[bytes] | None]
    ) -> None:
        """Submit a command on behalf of a waiter, and pass its reply to `finish`."""
        connection, info = waiter.request.connection, waiter.request.info
        if waiter.blocked:
            connection.finish()  # Submitting counts the command as outstanding again.
            self._end_idling(waiter)
        group = self._route(waiter)
        now_ns, size = self.context.now_ns, sum(map(len, args))
        # Another node rejects a level that the group lacks, as with asynchronous replication.
        is_weak = isinstance(group, RemoteGroup) and LINEARIZABLE not in group.guarantees.levels
        level = group.level if is_weak else LINEARIZABLE
        request = ClientRequest(
            connection, group, info, info.kind, level, [args], now_ns, size, finish=finish
        )
        error = self.admission.rejection(group, info.kind != READ, only_removes(waiter.args))
        if error is None and info.admission_class == ADDS:
            error = group.oom_rejection()
        access = self.admission.access
        if (
            connection.login.needs_acl_check
            and (denied := access.denial(connection, info, waiter.args)) is not None
        ):
            # Permissions were revoked, or cannot be checked now.
            error = (
                HELD
                if denied is AWAITS_LEASE
                else access.reject(connection, info, waiter.args, denied, "toplevel")
            )
        if error is None and group.validates_commands:
            error = group.check_command(request, info, args)
        waiter.request, waiter.in_flight = request, True
        if error is None:
            if info.kind != READ:
                self.writes_in_flight[connection.number] = waiter
            group.submit(request)
        else:
            connection.add_outstanding(info.kind, group.number)
            self.clients.deliver_error([request], error)

    def _on_reply(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """Handle the reply to an attempt. Return the reply for the client, or None if it stays blocked."""
        self._on_answered(waiter)
        reply = replies[0]
        has_seen_data, waiter.has_seen_data = waiter.has_seen_data, False
        if reply in NULL_REPLIES:
            waiter.found_nothing, waiter.owes_wake = True, False
            waiter.refused_since_ns = NEVER
        elif waiter.blocked and waiter.request.info.name != "xreadgroup":
            # A blocked client stays blocked through elections, and until one of its keys has data for it.
            if waiter.found_nothing and reply.startswith(b"-WRONGTYPE") and not has_seen_data:
                return self._check_keys(waiter, _data_checks(waiter), reply)
            if reply == NO_QUORUM:
                return self._keep_waiting(waiter, reply)
        if reply in NULL_REPLIES or reply in (HELD, MOVED):
            return self._keep_waiting(waiter, reply)
        self._finish(waiter)
        return replies

    def _on_answered(self, waiter: Waiter) -> None:
        """Record that a waiter's command is no longer in flight."""
        waiter.in_flight = False
        self.writes_in_flight.pop(waiter.request.connection.number, None)
        if (answered := waiter.on_attempt_answered) is not None:
            waiter.on_attempt_answered = None
            answered()

    def _keep_waiting(self, waiter: Waiter, reply: bytes) -> list[bytes] | None:
        """Block a client whose attempt got no data. If its wait is over, return its reply instead."""
        postponed, connection = reply in (HELD, MOVED), waiter.request.connection
        if not (waiter.finished or connection.closed):
            if waiter.expires_ns <= self.context.now_ns:
                reply = waiter.last_reply(PARK_TIMEOUT if postponed else reply)
            elif (postponed or reply == NO_QUORUM) and self._is_refused_too_long(waiter):
                reply = PARK_TIMEOUT if postponed else reply
            elif self._block(waiter, poll=reply not in NULL_REPLIES):
                if not connection.input.half_closed:
                    return None
                self.clients.close(connection)  # Nothing may be consumed for a client that may be gone.
                connection.suppress_replies(connection.suppressed_replies + 1)
            elif postponed:
                self._requeue(waiter)
                return None
        self._finish(waiter)
        return [reply]

    def _is_refused_too_long(self, waiter: Waiter) -> bool:
        """Record that an attempt was not executed. Return whether none has been for the request deadline."""
        context = self.context
        waiter.refused_since_ns = min(waiter.refused_since_ns, waiter.request.arrived_ns)
        refused_ns = context.now_ns - waiter.refused_since_ns
        return context.interruptions.enabled and refused_ns >= context.request_timeout_ns

    def _check_keys(self, waiter: Waiter, checks: list[list[bytes]], error: bytes) -> list[bytes] | None:
        """After a WRONGTYPE `error`, run `checks` in turn until one finds data, then make an attempt whose
        error is final. Redis executes a blocked command again only if one of its keys has data for it.
        """
        if not checks or waiter.finished:
            return self._keep_waiting(waiter, error)

        def on_checked(replies: list[bytes]) -> list[bytes] | None:
            self._on_answered(waiter)
            waiter.refused_since_ns = NEVER
            if waiter.finished or not _shows_data(waiter, replies[0]):
                return self._check_keys(waiter, checks[1:], error)
            waiter.has_seen_data = True
            self._attempt(waiter)
            return None

        self._submit(waiter, checks[0], on_checked)
        return None

    def _requeue(self, waiter: Waiter) -> None:
        """Let a command that has not blocked wait for its keys like any other command."""
        self._finish(waiter)
        self.clients.requeue_commands(waiter.request.connection, [waiter.args], hold=True)

    # -- XREAD with the ID $

    def _on_last_ids(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """Replace each `$` with the stream's last ID from `replies`, then make the first attempt."""
        waiter.in_flight = False
        if replies[0] in (HELD, MOVED):
            self._requeue(waiter)
            return None
        if replies[0][:1] == b"-":
            return replies
        ids = iter(_STREAM_ID.findall(replies[0]))
        at = _first_stream_id_position(waiter.args)
        waiter.args = [
            next(ids) if wait_key >= at and word == b"$" else word
            for wait_key, word in enumerate(waiter.args)
        ]
        # The XREAD itself has not run yet: it may be invalid, or another stream may already have entries.
        waiter.request.connection.finish()
        self._attempt(waiter)
        return None

    # -- waiting

    def _block(self, waiter: Waiter, poll: bool = False) -> bool:
        """Block a client until a key changes or it times out. Return False if the command does not block.

        `poll` schedules a retry even without a change, for an attempt that could not be executed.
        """
        request, now_ns = waiter.request, self.context.now_ns
        number = request.connection.number
        if not waiter.blocked:
            try:
                timeout = timeout_ms(request.info.command, waiter.args)
            except CommandError:  # The attempt was postponed. Its execution will report the error.
                return False
            if timeout is None:
                return False
            waiter.give_up_ns = now_ns + self.context.request_timeout_ns
            if timeout:
                waiter.deadline_ns = now_ns + int(timeout * MILLISECOND_NS)
                self._schedule(self._timeouts, waiter, waiter.deadline_ns)
            request.connection.call_on_close(self.on_disconnect)
            self.waiters[number] = waiter
            waiter.blocked = True
            self.context.interruptions.listen(self)
        group = self._register(waiter)
        for wait_key in waiter.keys:
            queues = self._idle.setdefault(wait_key, {})
            queues.setdefault(waiter.wait_class, RankedSet()).put(waiter, waiter.arrival)
        poll = poll or _claims_idle_entries(waiter)
        if not isinstance(group, LogReplicaBase) or poll or group is not request.executor:
            self._schedule(self._polls, waiter, now_ns + waiter.poll_ns)
            if waiter.found_nothing:
                waiter.poll_ns = min(2 * waiter.poll_ns, POLL_MAX_NS)
        return True

    def _register(self, waiter: Waiter) -> GroupHandle:
        """Register a waiter to be retried when one of its keys changes, and return the replication group of
        those keys.
        """
        request, group = waiter.request, self._route(waiter)
        if waiter.keys and waiter.keys[0][0] != group.number:
            self._unregister(waiter)  # The keys have migrated to another group.
        self._groups.setdefault(group.number, (group, group.swap_epoch))
        command = request.info.command
        # A move such as BLMOVE blocks only on its source key.
        keys = dict.fromkeys(waiter.args[1:2] if command.last_key == 2 else keys_of(command, waiter.args))
        waiter.keys = tuple([(group.number, key) for key in keys])
        for wait_key in waiter.keys:
            waiters = self._waiters_by_key.setdefault(wait_key, {})
            if request.info.name == "xreadgroup" and request.connection.number not in waiters:
                self._consumer_counts[wait_key] += 1
            waiters[request.connection.number] = waiter
        if isinstance(group, LogReplicaBase):
            group.machine.blocked_keys.update(keys)
        return group

    def _route(self, waiter: Waiter) -> GroupHandle:
        request = waiter.request
        return self.router.tables[request.connection.database].route_command(request.info, waiter.args)

    def _schedule(self, times: RankedSet[Waiter], waiter: Waiter, at_ns: int) -> None:
        """Have `on_timer` retry a waiter, or time it out, at `at_ns`."""
        times.put(waiter, at_ns)
        self.timer.advance(at_ns)

    def _end_idling(self, waiter: Waiter) -> None:
        """Remove a waiter from the queues of those that a change can wake."""
        for wait_key in waiter.keys:
            queues = self._idle.get(wait_key, {})
            if (queue := queues.get(waiter.wait_class)) is not None:
                queue.discard(waiter)
                if not queue:
                    del queues[waiter.wait_class]
                if not queues:
                    del self._idle[wait_key]

    def _finish(self, waiter: Waiter) -> None:
        """Mark a waiter as finished, remove it from all tables, and pass on a wake-up that it holds."""
        waiter.finished = True
        number = waiter.request.connection.number
        if self.waiters.get(number) is waiter:
            del self.waiters[number]
        self._unregister(waiter)
        if waiter.blocked:
            self._timeouts.discard(waiter)
            self._polls.discard(waiter)
        if not self.waiters:
            self.timer.set(NEVER)
            self._groups.clear()
        elif waiter.owes_wake and not waiter.in_flight:
            waiter.owes_wake = False
            for wait_key in waiter.keys:
                self._wake(wait_key, waiter.wait_class, 2)

    def _unregister(self, waiter: Waiter) -> None:
        """Unregister a waiter from its keys."""
        self._end_idling(waiter)
        number = waiter.request.connection.number
        for wait_key in waiter.keys:
            waiters = self._waiters_by_key.get(wait_key, {})
            if waiters.get(number) is waiter:
                del waiters[number]
                if waiter.request.info.name == "xreadgroup":
                    self._consumer_counts[wait_key] -= 1
                    if self._consumer_counts[wait_key] <= 0:
                        del self._consumer_counts[wait_key]
                if not waiters:
                    del self._waiters_by_key[wait_key]
                    group = self.router.serving_handle(wait_key[0])
                    if isinstance(group, LogReplicaBase):
                        group.machine.blocked_keys.discard(wait_key[1])

    def on_disconnect(self, connection: Connection) -> None:
        """Cancel the blocking command of a closed connection."""
        waiter = self.waiters.get(connection.number)
        if waiter is not None:
            self._finish(waiter)

    def unblock(self, number: int, reply: bytes) -> bool:
        """Unblock a client with `reply`, or as if it timed out if that is empty. Return whether it was
        blocked.
        """
        waiter = self.waiters.get(number)
        if waiter is None:
            return False
        waiter.unblock_reply, waiter.deadline_ns, waiter.give_up_ns = reply, 0, 0
        self._time_out(waiter)
        return True

    def info_fields(self) -> dict[str, int]:
        """Return the counts of awaited keys and of timeouts for INFO."""
        return {
            "total_blocking_keys_on_nokey": len(self._consumer_counts),
            "total_blocking_keys": len(self._waiters_by_key),
            "clients_in_timeout_table": len(self._timeouts),
        }

    def awaited_groups(self) -> Iterable[int]:
        """Return the groups of the keys that clients are blocked on."""
        return {waiter.keys[0][0] for waiter in self.waiters.values()}

    def on_interruption(self, group: int, cause: Interruption) -> None:
        """Fail the clients that a replica cannot wake. Skipped changes make them retry instead."""
        if cause is Interruption.UNAVAILABLE:
            stranded = [number for number, waiter in self.waiters.items() if waiter.keys[0][0] == group]
            for number in stranded:
                self.waiters[number].owes_wake = False  # The clients that it would wake fail too.
            for number in stranded:
                self.unblock(number, NO_QUORUM)

    def _time_out(self, waiter: Waiter) -> None:
        """Send the timeout or unblock reply. If an attempt is in flight, its result decides instead."""
        if waiter.in_flight:
            return
        request = waiter.request
        request.done, request.finish, request.arrived_ns = False, None, self.context.now_ns
        self._finish(waiter)
        self.clients.deliver([request], [waiter.last_reply()])

    # -- waking

    def tick(self) -> None:
        """Retry the blocked clients whose keys have changed. The event loop calls this after applying log
        entries.
        """
        if self._catalogue_version != self.context.catalogue_version:
            self._catalogue_version = self.context.catalogue_version
            # A key that does not exist moves to another group without any change in its old one.
            # A client that may no longer write also gets its error at once.
            for waiter in list(self.waiters.values()):
                request = waiter.request
                is_gated = self.admission.access.gate.rejection(
                    request.connection, request.info.kind, waiter.args
                )
                if is_gated or self._route(waiter).number != waiter.keys[0][0]:
                    self._retry(waiter)
        for number, (group, swap_epoch) in list(self._groups.items()):
            if self.router.serving_handle(number) is group and group.swap_epoch == swap_epoch:
                for key in group.machine.drain_ready_keys() if isinstance(group, LogReplicaBase) else ():
                    wait_key = (number, key)
                    queues = self._idle.get(wait_key, {}).items()
                    for _, wait_class in sorted([(queue.lowest_rank, name) for name, queue in queues]):
                        self._wake(wait_key, wait_class, 1)
            else:  # The group's handle was replaced or its database swapped, so register and try again.
                del self._groups[number]
                for waiter in [each for each in self.waiters.values() if each.keys[0][0] == number]:
                    self._retry(waiter)

    def _wake(self, wait_key: WaitKey, wait_class: bytes, count: int) -> None:
        """Retry, in order, the clients blocked on a key for one data type and consumer group (`wait_class`):
        every reader, but at most `count` clients that consume data.

        An attempt may fail at once and wake further clients. They are queued, so that calls do not nest.
        """
        wakes = self._wakes
        wakes.append((wait_key, wait_class, count))
        if len(wakes) == 1:
            try:
                while wakes:
                    self._wake_now(*wakes[0])
                    wakes.popleft()
            finally:
                wakes.clear()

    def _wake_now(self, wait_key: WaitKey, wait_class: bytes, count: int) -> None:
        waiters = self._idle.get(wait_key, {}).get(wait_class)
        if not waiters or (not wait_class.startswith(b"stream ") and self._is_missing(wait_key)):
            return  # The write that creates the key wakes them. Only the deletion of a stream is an event.
        are_readers = waiters.first(1)[0].request.info.kind == READ
        for waiter in waiters.first(len(waiters) if are_readers else count):
            self._retry(waiter)

    def _is_missing(self, wait_key: WaitKey) -> bool:
        """Return whether this node has a replica of a key's group, and the key does not exist there. A key
        that has migrated, or may have, does not count: its clients must be woken to follow it.
        """
        number, key = wait_key
        group = self.router.serving_handle(number)
        return (
            isinstance(group, LogReplicaBase)
            and group.machine.context.cell(key) is None
            and group.machine.frozen_version <= self.context.catalogue_version
            and self.router.still_owns(number, key)
        )

    def _retry(self, waiter: Waiter) -> None:
        """Make another attempt, unless one is in flight or the wait is over."""
        if not (waiter.in_flight or waiter.finished):
            self._attempt(waiter)

    def check(self) -> None:
        """Assert that no blocked client has disconnected."""
        for waiter in self.waiters.values():
            assert not waiter.request.connection.closed, (
                "a blocking pop would remove an element for a disconnected client"
            )

    # -- timeouts

    def on_timer(self) -> None:
        """Send the timeout reply to the blocked clients whose deadline has passed, and retry those whose
        polling interval has elapsed.
        """
        now_ns = self.context.now_ns
        for times in (self._timeouts, self._polls):
            for waiter in times.up_to(now_ns):
                times.discard(waiter)
                if waiter.finished:
                    continue
                if waiter.expires_ns <= now_ns:
                    self._time_out(waiter)
                else:
                    self._retry(waiter)
        self.timer.set(min(self._timeouts.lowest_rank, self._polls.lowest_rank))


def _wait_class(info: CommandInfo, args: list[bytes]) -> bytes:
    """Return a command's data type and consumer group. Waiters queue separately for each, so that none waits
    behind clients that cannot use the new data.
    """
    group = b"group " + args[2] if info.name == "xreadgroup" else b""
    return info.command.group.encode() + b" " + group


def timeout_ms(entry: Command, args: list[bytes]) -> float | None:
    """Return how long a command may block: 0 for no limit, or None if it does not block.

    Raise `CommandError` for an invalid timeout.
    """
    if "streams" not in entry.flags:
        at = entry.timeout_at
        return 1000 * parse_timeout_seconds(args[at], SUPPORTED.newest) if at else None
    text = option_value(args, b"BLOCK")
    return None if text is None else parse_timeout_ms(text)


def _data_checks(waiter: Waiter) -> list[list[bytes]]:
    """Return a command for each key that a client waits on, whose reply `_shows_data` interprets. There are
    none if the client's command has only one key, which an error must then be about.
    """
    args, command = waiter.args, waiter.request.info.command
    keys = keys_of(command, args)
    if len(keys) == 1:
        return []
    if "streams" not in command.flags:
        return [[b"TYPE", key] for _, key in waiter.keys]
    ids = args[_first_stream_id_position(args) :]
    return [[b"XREAD", b"COUNT", b"1", b"STREAMS", *each] for each in zip(keys, ids, strict=False)]


def _shows_data(waiter: Waiter, reply: bytes) -> bool:
    """Return whether the reply to one of `_data_checks` shows data that the client waits for."""
    command = waiter.request.info.command
    if "streams" not in command.flags:
        return reply == b"+%b\r\n" % TYPE_BY_GROUP[command.group].name.encode()
    return reply[:1] != b"-" and reply not in NULL_REPLIES


def _claims_idle_entries(waiter: Waiter) -> bool:
    """Return whether this is an XREADGROUP with CLAIM, which can succeed through the passing of time."""
    return waiter.request.info.name == "xreadgroup" and option_value(waiter.args, b"CLAIM") is not None


def _last_ids_command(args: list[bytes]) -> list[bytes]:
    """Return the command that fetches the last ID of each stream for which XREAD gives the ID `$`, or [] if
    there is no such stream.
    """
    at = _first_stream_id_position(args)
    names = args[2 * at - len(args) : at]
    keys = [key for key, text in zip(names, args[at:], strict=False) if text == b"$"]
    return [b"COMITY.LASTID", *keys] if keys else []


def _first_stream_id_position(args: list[bytes]) -> int:
    """Return the position of the first stream ID in the arguments of XREAD."""
    start = min(streams_position(args) + 1, len(args))
    return start + (len(args) - start) // 2
