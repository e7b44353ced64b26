"""Blocking commands, such as BLPOP and XREAD BLOCK.

A client blocks on the node that it is connected to. Its command is executed normally, and if it finds nothing
it is retried when one of its keys changes. Clients are served in arrival order, and disconnected clients are
never retried.

A change wakes one client, and each client that succeeds wakes two more. This serves many clients quickly with
few wasted attempts. Reads consume nothing, so a change wakes all blocked readers.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import READ, CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.dispatch.admission import Admission
from comity.node.dispatch.removals import only_removes
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, MOVED, NO_QUORUM
from comity.node.runtime.timers import TimerId
from comity.replica import LINEARIZABLE, NEVER
from comity.store.command_table import keys_of
from comity.store.types.blocking import timeout_ms

NOTHING = (b"*-1\r\n", b"$-1\r\n", b"_\r\n")
"""The null replies with which a blocking command reports that it found nothing."""

ASK_AGAIN_NS = 50 * MILLISECOND_NS
"""The initial polling interval when this node cannot observe changes to the keys. It doubles each time."""
MOST_NS = 1000 * MILLISECOND_NS

Place = tuple[int, bytes]
"""A key that clients block on, as (group ID, key)."""

_ID = re.compile(rb"\d+-\d+")


class Waiter(msgspec.Struct, eq=False):
    """A client's blocking command."""

    run: CommandGroup
    """The most recent attempt."""
    args: list[bytes]
    places: tuple[Place, ...] = ()
    """The keys whose changes trigger a retry."""
    waits: bool = False
    """Whether the first attempt found nothing, so that the client is now blocked."""
    wants: bytes = b""
    """The data type and consumer group that the client waits for. Equal ones on a key are served in order."""
    under_way: bool = False
    until_ns: int = NEVER
    pause_ns: int = ASK_AGAIN_NS
    ending: bytes = b""
    """The reply set by CLIENT UNBLOCK, which is sent unless an attempt in flight succeeds."""
    over: bool = False


@dataclass(eq=False)
class BlockedClients:
    """The executor of blocking commands, and the table of this node's blocked clients."""

    context: NodeContext
    clients: ClientManager
    directory: KeyRouter
    admission: Admission
    waiters: dict[int, Waiter] = field(default_factory=dict)
    """The blocked clients by connection ID."""
    _at: dict[Place, dict[int, Waiter]] = field(default_factory=dict)
    _served: dict[int, GroupHandle] = field(default_factory=dict)
    """The handle of each group with blocked keys when it was last checked, to detect its replacement."""
    _due: list[tuple[int, int, Waiter]] = field(default_factory=list)
    _order: int = 0

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BLOCKED_CLIENTS, self.wake)

    # -- attempts

    def take(self, run: CommandGroup) -> None:
        """Make the first attempt of a blocking command."""
        connection, args = run.connection, run.commands[0]
        connection.whole = args  # Nothing may be pipelined behind a blocking command.
        waiter = Waiter(run, args, wants=_wants(run.route, args))
        if run.route.kind == READ and (ends := _ends(args)):
            self._submit(waiter, ends, partial(self._begun, waiter))
        else:
            self._try(waiter)

    def _try(self, waiter: Waiter) -> None:
        self._place(waiter)  # Register first, so that a write later in the same log entry is not missed.
        self._submit(waiter, waiter.args, partial(self._tried, waiter))

    def _submit(
        self, waiter: Waiter, args: list[bytes], finish: Callable[[list[bytes]], list[bytes] | None]
    ) -> None:
        """Submit a command on behalf of a waiter, and pass its reply to `finish`."""
        connection, route = waiter.run.connection, waiter.run.route
        if waiter.waits:
            connection.outstanding -= 1  # Submitting counts the command as outstanding again.
        served = self.directory.route_command(route, waiter.args)
        now_ns, size = self.context.now_ns, sum(map(len, args))
        run = CommandGroup(
            connection, served, route, route.kind, LINEARIZABLE, [args], now_ns, size, finish=finish
        )
        error = self.admission.refusal(served, route.kind != READ, only_removes(waiter.args))
        access = self.admission.access
        if connection.restricted and (denied := access.denial(connection, route, waiter.args)) is not None:
            # Permissions were revoked.
            error = access.refuse(connection, route, waiter.args, denied, "toplevel")
        if error is None and served.validates_commands:
            error = served.check_command(run, route, args)
        waiter.run, waiter.under_way = run, True
        if error is None:
            served.take(run)
        else:
            connection.begin(route.kind, served.number)
            self.clients.deliver_error([run], error)

    def _tried(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """Handle the reply to an attempt. Return the reply for the client, or None if it stays blocked."""
        waiter.under_way = False
        reply = replies[0]
        nothing = reply in NOTHING
        if waiter.run.connection.closed:
            self._leave(waiter)
            return [reply]
        if waiter.waits and waiter.run.route.name != "xreadgroup":
            # A blocked client stays blocked through elections, and until its key has the right type.
            nothing |= reply == NO_QUORUM or (reply.startswith(b"-WRONGTYPE") and not self._can_take(waiter))
        if reply in (HELD, MOVED) and not waiter.over and not waiter.ending:
            if self._wait(waiter, patient=True):
                return None
            self._leave(waiter)
            self.clients.return_to(waiter.run.connection, [waiter.args], hold=True)
            return None
        if nothing and not waiter.over:
            if waiter.ending or waiter.until_ns <= self.context.now_ns:
                reply = waiter.ending or resp.null_array(waiter.run.connection.protocol)
            elif self._wait(waiter, patient=reply not in NOTHING):
                return None
        self._leave(waiter)
        if not nothing:
            for place in waiter.places:
                self._wake(place, waiter.wants, 2)
        return [reply]

    def _can_take(self, waiter: Waiter) -> bool:
        """Return whether the source of a move is a list, so that a WRONGTYPE error is about the
        destination.
        """
        served, command = waiter.run.served, waiter.run.route.command
        if command.last_key != 2 or not isinstance(served, LogReplicaBase):
            return False
        return served.machine.read([[b"TYPE", waiter.args[1]]], 2) == [b"+list\r\n"]

    # -- XREAD with the ID $

    def _begun(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """Replace each `$` with the stream's last ID from `replies`, then make the first attempt."""
        waiter.under_way = False
        if replies[0][:1] == b"-":
            return replies
        ids = iter(_ID.findall(replies[0]))
        at = _first_id(waiter.args)
        waiter.args = [
            next(ids) if place >= at and word == b"$" else word for place, word in enumerate(waiter.args)
        ]
        # The XREAD itself has not run yet: it may be invalid, or another stream may already have entries.
        waiter.run.connection.outstanding -= 1
        self._try(waiter)
        return None

    # -- waiting

    def _wait(self, waiter: Waiter, patient: bool = False) -> bool:
        """Block a client until a key changes or it times out. Return False if the command does not block.

        `poll` schedules a retry even without a change, for an attempt that could not be executed.
        """
        run, now_ns = waiter.run, self.context.now_ns
        number = run.connection.number
        if not waiter.waits:
            patience = timeout_ms(run.route.command, waiter.args)
            if patience is None:
                return False
            if patience:
                waiter.until_ns = now_ns + int(patience * MILLISECOND_NS)
                self._remind(waiter, waiter.until_ns)
            run.connection.partings.add(self.part)
            self.waiters[number] = waiter
            waiter.waits = True
        if not isinstance(self._place(waiter), LogReplicaBase) or patient:
            self._remind(waiter, now_ns + waiter.pause_ns)
            waiter.pause_ns = min(2 * waiter.pause_ns, MOST_NS)
        return True

    def _place(self, waiter: Waiter) -> GroupHandle:
        """Register a waiter on its keys, and return their group."""
        run = waiter.run
        served = self.directory.route_command(run.route, waiter.args)
        if waiter.places and waiter.places[0][0] != served.number:
            self._vacate(waiter)  # The keys have migrated to another group.
        self._served[served.number] = served
        command = run.route.command
        # A move such as BLMOVE blocks only on its source key.
        keys = dict.fromkeys(waiter.args[1:2] if command.last_key == 2 else keys_of(command, waiter.args))
        waiter.places = tuple([(served.number, key) for key in keys])
        for place in waiter.places:
            self._at.setdefault(place, {})[run.connection.number] = waiter
        if isinstance(served, LogReplicaBase):
            served.machine.blocked_keys.update(keys)
        return served

    def _remind(self, waiter: Waiter, at_ns: int) -> None:
        self._order += 1
        heappush(self._due, (at_ns, self._order, waiter))
        self.timer.set(self._due[0][0])

    def _leave(self, waiter: Waiter) -> None:
        """Mark a waiter as finished and remove it from all tables."""
        waiter.over = True
        number = waiter.run.connection.number
        if self.waiters.get(number) is waiter:
            del self.waiters[number]
        self._vacate(waiter)
        if not self.waiters:
            self._due.clear()
            self.timer.set(NEVER)
            self._served.clear()

    def _vacate(self, waiter: Waiter) -> None:
        """Unregister a waiter from its keys."""
        number = waiter.run.connection.number
        for place in waiter.places:
            held = self._at.get(place, {})
            if held.get(number) is waiter:
                del held[number]
                if not held:
                    del self._at[place]
                    served = self.directory.serving(place[0])
                    if isinstance(served, LogReplicaBase):
                        served.machine.blocked_keys.discard(place[1])

    def part(self, connection: Connection) -> None:
        """Cancel the blocking command of a closed connection."""
        waiter = self.waiters.get(connection.number)
        if waiter is not None:
            self._leave(waiter)

    def unblock(self, number: int, reply: bytes) -> bool:
        """Unblock a client with `reply`, or as if it timed out if that is empty. Return whether it was
        blocked.
        """
        waiter = self.waiters.get(number)
        if waiter is None:
            return False
        waiter.ending, waiter.until_ns = reply, 0
        self._end(waiter)
        return True

    def _end(self, waiter: Waiter) -> None:
        """Send the timeout or unblock reply. If an attempt is in flight, its result decides instead."""
        if waiter.under_way:
            return
        run = waiter.run
        run.done, run.finish, run.arrived_ns = False, None, self.context.now_ns
        self._leave(waiter)
        self.clients.deliver([run], [waiter.ending or resp.null_array(run.connection.protocol)])

    # -- waking

    def consider(self) -> None:
        """Retry the clients whose keys have changed. Called in each pass of a turn."""
        for number, served in list(self._served.items()):
            if self.directory.serving(number) is served:
                for key in served.machine.drain_ready_keys() if isinstance(served, LogReplicaBase) else ():
                    place = (number, key)
                    for wants in {waiter.wants for waiter in self._at.get(place, {}).values()}:
                        self._wake(place, wants, 1)
            else:  # The group's handle was replaced, so register and try again.
                del self._served[number]
                for waiter in [each for each in self.waiters.values() if each.places[0][0] == number]:
                    self._again(waiter)

    def _wake(self, place: Place, wants: bytes, count: int) -> None:
        """Retry the waiters on a key that match `wants`, in order. `count` limits only those that consume
        data.
        """
        for waiter in list(self._at.get(place, {}).values()):
            if waiter.wants == wants and not waiter.under_way:
                if waiter.run.route.kind != READ:
                    if not count:
                        return
                    count -= 1
                self._try(waiter)

    def _again(self, waiter: Waiter) -> None:
        if not waiter.under_way:
            self._try(waiter)

    def check(self) -> None:
        """Assert that no blocked client has disconnected."""
        for waiter in self.waiters.values():
            assert not waiter.run.connection.closed, "an element would be taken out for a client that is gone"

    # -- timeouts

    def wake(self) -> None:
        """Time out or poll the waiters that are due."""
        now_ns = self.context.now_ns
        while self._due and self._due[0][0] <= now_ns:
            _, _, waiter = heappop(self._due)
            if waiter.over:
                continue
            if waiter.until_ns <= now_ns:
                self._end(waiter)
            else:
                self._again(waiter)
        self.timer.set(self._due[0][0] if self._due else NEVER)


def _wants(route: CommandInfo, args: list[bytes]) -> bytes:
    """Return a command's wait class, so that no client queues behind others that cannot use the new data."""
    group = args[2] if route.name == "xreadgroup" else b""
    return route.command.group.encode() + b" " + group


def _ends(args: list[bytes]) -> list[bytes]:
    """Return the command that fetches the last IDs of the streams that XREAD reads from `$`, or []."""
    at = _first_id(args)
    names = args[2 * at - len(args) : at]
    keys = [key for key, text in zip(names, args[at:], strict=False) if text == b"$"]
    return [b"COMITY.LASTID", *keys] if keys else []


def _first_id(args: list[bytes]) -> int:
    """Return the position of the first stream ID in the arguments of XREAD."""
    words = [word.upper() for word in args]
    start = words.index(b"STREAMS") + 1 if b"STREAMS" in words else len(args)
    return start + (len(args) - start) // 2
