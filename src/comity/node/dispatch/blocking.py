"""Clients that wait until there is something for them: BLPOP, XREAD BLOCK and the like.

Who waits, waits at its own node. The command goes its usual way, and where it finds nothing it is kept, and
tried again when the value of one of its keys has changed: first come, first served, and nothing for a client
that is gone. One change wakes one client, and who gets something wakes two more, so that many are served soon
and few in vain. Reads take nothing away: of those a change wakes all.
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
"""Replies of commands for which there was nothing."""

ASK_AGAIN_NS = 50 * MILLISECOND_NS
"""After so long a command is tried again where this node does not see its keys change, then ever later."""
MOST_NS = 1000 * MILLISECOND_NS

Place = tuple[int, bytes]
"""(number of the keyspace, key)."""

_ID = re.compile(rb"\d+-\d+")


class Waiter(msgspec.Struct, eq=False):
    """A client that waits."""

    run: CommandGroup
    """Its command, as it was tried last."""
    args: list[bytes]
    places: tuple[Place, ...] = ()
    """Where something has to come for it."""
    waits: bool = False
    """Whether there was nothing when it was first tried."""
    wants: bytes = b""
    """At one place those who want the same are served in their order."""
    under_way: bool = False
    until_ns: int = NEVER
    pause_ns: int = ASK_AGAIN_NS
    ending: bytes = b""
    """What it gets if there is nothing for it, where it is not to wait any longer."""
    over: bool = False


@dataclass(eq=False)
class BlockedClients:
    """All of this node's clients that wait."""

    context: NodeContext
    clients: ClientManager
    directory: KeyRouter
    admission: Admission
    waiters: dict[int, Waiter] = field(default_factory=dict)
    """By the number of the connection."""
    _at: dict[Place, dict[int, Waiter]] = field(default_factory=dict)
    _served: dict[int, GroupHandle] = field(default_factory=dict)
    """Who served the keyspaces whose keys are waited for, when it was last looked."""
    _due: list[tuple[int, int, Waiter]] = field(default_factory=list)
    _order: int = 0

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BLOCKED_CLIENTS, self.wake)

    # -- trying

    def take(self, run: CommandGroup) -> None:
        """A client's command that may wait."""
        connection, args = run.connection, run.commands[0]
        connection.whole = args  # Nothing joins it.
        waiter = Waiter(run, args, wants=_wants(run.route, args))
        if run.route.kind == READ and (ends := _ends(args)):
            self._submit(waiter, ends, partial(self._begun, waiter))
        else:
            self._try(waiter)

    def _try(self, waiter: Waiter) -> None:
        self._place(waiter)  # What comes right behind it, in the same entry of the log, must not be missed.
        self._submit(waiter, waiter.args, partial(self._tried, waiter))

    def _submit(
        self, waiter: Waiter, args: list[bytes], finish: Callable[[list[bytes]], list[bytes] | None]
    ) -> None:
        """Have a command carried out for a waiter."""
        connection, route = waiter.run.connection, waiter.run.route
        if waiter.waits:
            connection.outstanding -= 1  # It is counted again.
        served = self.directory.route_command(route, waiter.args)
        now_ns, size = self.context.now_ns, sum(map(len, args))
        run = CommandGroup(
            connection, served, route, route.kind, LINEARIZABLE, [args], now_ns, size, finish=finish
        )
        error = self.admission.refusal(served, route.kind != READ, only_removes(waiter.args))
        access = self.admission.access
        if connection.restricted and (denied := access.denial(connection, route, waiter.args)) is not None:
            error = access.refuse(connection, route, waiter.args, denied, "toplevel")  # It has changed.
        if error is None and served.validates_commands:
            error = served.check_command(run, route, args)
        waiter.run, waiter.under_way = run, True
        if error is None:
            served.take(run)
        else:
            connection.begin(route.kind, served.number)
            self.clients.deliver_error([run], error)

    def _tried(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """What a command was answered: for the client, unless it goes on waiting."""
        waiter.under_way = False
        reply = replies[0]
        nothing = reply in NOTHING
        if waiter.run.connection.closed:
            self._leave(waiter)
            return [reply]
        if waiter.waits and waiter.run.route.name != "xreadgroup":
            # It goes on through elections, and until a value of its type comes.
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
        """Whether there is an element to be moved, so that it is the target that has another type."""
        served, command = waiter.run.served, waiter.run.route.command
        if command.last_key != 2 or not isinstance(served, LogReplicaBase):
            return False
        return served.machine.read([[b"TYPE", waiter.args[1]]], 2) == [b"+list\r\n"]

    # -- streams from their end on

    def _begun(self, waiter: Waiter, replies: list[bytes]) -> list[bytes] | None:
        """Put those ids in the place of $, and wait for what comes behind them."""
        waiter.under_way = False
        if replies[0][:1] == b"-":
            return replies
        ids = iter(_ID.findall(replies[0]))
        at = _first_id(waiter.args)
        waiter.args = [
            next(ids) if place >= at and word == b"$" else word for place, word in enumerate(waiter.args)
        ]
        # The command itself has not been looked at: it may have mistakes, or other streams something to read.
        waiter.run.connection.outstanding -= 1
        self._try(waiter)
        return None

    # -- waiting

    def _wait(self, waiter: Waiter, patient: bool = False) -> bool:
        """Keep a client until something comes, or its time is over; False where it does not wait. patient: it
        could not be tried."""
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
        """Look out for what comes to the keys of a client; who serves them."""
        run = waiter.run
        served = self.directory.route_command(run.route, waiter.args)
        if waiter.places and waiter.places[0][0] != served.number:
            self._vacate(waiter)  # Its keys have come into another keyspace.
        self._served[served.number] = served
        command = run.route.command
        # An element comes to where it is moved from.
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
        """A client does not wait any more."""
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
        """Let nobody look for a client where it has waited."""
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
        """A client is gone: nothing more is done for it."""
        waiter = self.waiters.get(connection.number)
        if waiter is not None:
            self._leave(waiter)

    def unblock(self, number: int, reply: bytes) -> bool:
        """Have a client wait no longer, and give it this instead, or what it gets when its time is over;
        whether it waited."""
        waiter = self.waiters.get(number)
        if waiter is None:
            return False
        waiter.ending, waiter.until_ns = reply, 0
        self._end(waiter)
        return True

    def _end(self, waiter: Waiter) -> None:
        """Answer a client that there was nothing; where it is being tried, that decides."""
        if waiter.under_way:
            return
        run = waiter.run
        run.done, run.finish, run.arrived_ns = False, None, self.context.now_ns
        self._leave(waiter)
        self.clients.deliver([run], [waiter.ending or resp.null_array(run.connection.protocol)])

    # -- waking

    def consider(self) -> None:
        """Try again for whom something may have come; called in each pass of a turn."""
        for number, served in list(self._served.items()):
            if self.directory.serving(number) is served:
                for key in served.machine.drain_ready_keys() if isinstance(served, LogReplicaBase) else ():
                    place = (number, key)
                    for wants in {waiter.wants for waiter in self._at.get(place, {}).values()}:
                        self._wake(place, wants, 1)
            else:  # Its keys are served elsewhere now, or here.
                del self._served[number]
                for waiter in [each for each in self.waiters.values() if each.places[0][0] == number]:
                    self._again(waiter)

    def _wake(self, place: Place, wants: bytes, count: int) -> None:
        """Try again for so many who wait there for the same, and for all who only read."""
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
        """Nobody waits who is gone."""
        for waiter in self.waiters.values():
            assert not waiter.run.connection.closed, "an element would be taken out for a client that is gone"

    # -- time

    def wake(self) -> None:
        """That time has come."""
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
    """What a client waits for, so that nobody waits behind others who cannot take it."""
    group = args[2] if route.name == "xreadgroup" else b""
    return route.command.group.encode() + b" " + group


def _ends(args: list[bytes]) -> list[bytes]:
    """The command that tells the last ids of the streams that XREAD BLOCK is to read from their ends on."""
    at = _first_id(args)
    names = args[2 * at - len(args) : at]
    keys = [key for key, text in zip(names, args[at:], strict=False) if text == b"$"]
    return [b"COMITY.LASTID", *keys] if keys else []


def _first_id(args: list[bytes]) -> int:
    """Where the ids of XREAD begin."""
    words = [word.upper() for word in args]
    start = words.index(b"STREAMS") + 1 if b"STREAMS" in words else len(args)
    return start + (len(args) - start) // 2
