"""The connections to the destination of an import: routing, failover, and writes with an unknown outcome.

A write whose reply was lost may still be executed later, after a newer write of its key. So it is fenced off
before anything else is sent. On Redis, its connection is killed. On comity, where it may already be on its
way between nodes, it carries `CLIENT ONCE` and is repeated until the cluster has decided it.
"""

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

import redis

from comity.client.errors import INDETERMINATE, reply_code
from comity.formats import phrases
from comity.ops.transfer.connection import BulkConnection, Command, info_fields, is_error
from comity.ops.transfer.pins import REPLACED, Pins, TargetReplacedError
from comity.ops.transfer.servers import Address, SourceServers, parse_address
from comity.ops.transfer.stores import COPYING
from comity.ops.transfer.transactions import Transaction, expanded, replies_to
from comity.version import ALLOW_ANY_ORDER

RETRY_S = 30.0
"""How long an import that does not follow waits before the destination counts as unreachable."""
RETRY_PAUSE_S = 0.1
UNAVAILABLE_CODES = frozenset({"CLUSTERDOWN", "MASTERDOWN", "MOVED", "ASK", "READONLY"})
"""The codes with which a server declines a command that another server may accept."""
BUSY_CODES = frozenset({"TRYAGAIN", "BUSY"})
STALLED_CODES = frozenset({"OOM", "MISCONF", "NOREPLICAS"})
"""The codes of errors that last until an operator acts. Only a follower waits for that."""
CONNECTION_ERRORS = (redis.ConnectionError, redis.TimeoutError)
_KEY_AFTER_SUBCOMMAND = (b"XGROUP", b"XINFO", b"MEMORY", b"OBJECT")


class TargetUnreachableError(OSError):
    """The destination cannot be reached, or has stopped accepting writes."""


class Patience:
    """Pauses between the attempts of one operation, and decides when to give up."""

    def __init__(self, waiting: Callable[[str], None] | None) -> None:
        self._waiting, self._deadline = waiting, time.monotonic() + RETRY_S

    def pause(self, reason: object) -> None:
        """Wait before the next attempt, or raise `TargetUnreachableError`."""
        message = f"the destination is unavailable: {str(reason).removeprefix(f'{INDETERMINATE} ')}"
        if self._waiting is not None:
            self._waiting(message)
        elif time.monotonic() > self._deadline:
            raise TargetUnreachableError(message)
        time.sleep(RETRY_PAUSE_S)


class Flight(NamedTuple):
    """Commands whose replies have not been read."""

    database: int
    commands: Sequence[Command]
    positions: dict[Address, Sequence[int]]
    """The indexes of the commands that each server has yet to answer."""
    replies: list[Any]


def is_unknown(reply: object) -> bool:
    """Return whether a reply leaves it open whether the command was executed."""
    return isinstance(reply, redis.ResponseError) and reply_code(reply) == INDETERMINATE


def key_position(command: Command) -> int:
    """Return the index of the key in a command on one key."""
    return min(2 if command[0] in _KEY_AFTER_SUBCOMMAND else 1, len(command) - 1)


class TargetLinks:
    """Sends commands to the masters of the destination. A lost connection gives `INDETERMINATE` replies."""

    def __init__(
        self,
        seeds: Sequence[Mapping[str, Any]],
        master_name: str = "",
        waiting: Callable[[str], None] | None = None,
        pins: Pins | None = None,
    ) -> None:
        """Connect to the first of the `seeds`, redis-py's connection options, that answers."""
        self._seeds = [SourceServers(dict(options), master_name) for options in seeds]
        self._waiting, self.pins = waiting, pins or Pins()
        self._connections: dict[tuple[Address, int], BulkConnection] = {}
        self._kills: dict[tuple[Address, int], Command | None] = {}
        """The command that ends each open connection to Redis on the server's side, if there is one."""
        self._orphans: dict[Address, list[Command | None]] = {}
        """The `_kills` of the connections that were lost, and that the server may still be reading."""
        self.greetings: list[Command] = []
        """The commands with which every connection begins."""
        self._is_copying = False
        self._client_id, self._sequence = secrets.token_hex(8).encode(), count(1)
        self._is_stale = False
        """Whether the masters must be found again before the next command."""
        self.interruptions = 0
        """The number of times that the masters had to be found again."""
        self.has_unfenced_writes = False
        """Whether a write with an unknown outcome could not be fenced off. The caller resets it."""
        self._discover()

    @property
    def servers(self) -> SourceServers:
        """The masters, as last discovered."""
        return self._seeds[0]

    def patience(self) -> Patience:
        """Start an operation that may need several attempts."""
        return Patience(self._waiting)

    def is_transient(self, reply: object) -> bool:
        """Return whether a reply is an error that calls for another attempt."""
        if not isinstance(reply, redis.ResponseError):
            return False
        code = reply_code(reply)
        if code in STALLED_CODES:
            return self._waiting is not None
        return code in UNAVAILABLE_CODES or code in BUSY_CODES or code == INDETERMINATE

    def greet(self, command: Command) -> None:
        """Begin every connection with a command. An error reply to it is raised."""
        self.greetings.append(command)
        self._disconnect()

    def reach_stores(self) -> None:
        """Let every connection reach the etcd stores of a comity destination, if it has or gets any."""
        if not self._is_copying:
            self._is_copying = True
            self._disconnect()

    def numbered(self, command: Command) -> Command:
        """Return a write in the form that can be fenced off on comity."""
        words = b"CLIENT", b"ONCE", self._client_id, b"%d" % next(self._sequence), *command
        return Transaction(command.queued, words) if isinstance(command, Transaction) else words

    def call(self, database: int, command: Command) -> Any:
        """Return the reply to one idempotent command, which may be that the server accepts no writes."""
        patience = self.patience()
        while True:
            (reply,) = self.receive(self.send(database, [command]))
            if not self.is_transient(reply) or reply_code(reply) in (*STALLED_CODES, "READONLY"):
                return reply
            patience.pause(reply)

    def send(self, database: int, commands: Sequence[Command], master: Address | None = None) -> Flight:
        """Send commands to `master`, or else to the owners of their keys. Call `receive` next."""
        self._refresh()
        masters = self.servers.masters
        positions: dict[Address, Any] = {}
        if master is not None or len(masters) == 1:
            positions[master or masters[0]] = range(len(commands))
        else:
            for index, command in enumerate(commands):
                first = command.queued[0] if isinstance(command, Transaction) else command
                key = first[key_position(first)]
                positions.setdefault(self.servers.owner(key), []).append(index)
        flight = Flight(database, commands, positions, [None] * len(commands))
        for address, indexes in list(positions.items()):
            try:
                connection = self._connection(address, database)
            except CONNECTION_ERRORS as error:
                self._fail(flight, address, redis.ResponseError(f"MASTERDOWN {error}"))
                continue
            try:
                connection.send(expanded(commands[index] for index in indexes))
            except CONNECTION_ERRORS as error:
                self._fail(flight, address, redis.ResponseError(f"{INDETERMINATE} {error}"))
        return flight

    def receive(self, flight: Flight) -> list[Any]:
        """Return the replies, in the order of the commands."""
        replies = flight.replies
        for address, indexes in list(flight.positions.items()):
            requests = [flight.commands[index] for index in indexes]
            arriving = replies_to(requests, self._connections[address, flight.database])
            try:
                for index, reply in zip(indexes, arriving, strict=True):
                    replies[index] = reply
            except CONNECTION_ERRORS as error:
                self._fail(flight, address, redis.ResponseError(f"{INDETERMINATE} {error}"))
        for index in [index for index, reply in enumerate(replies) if is_error(reply)]:
            if reply_code(replies[index]) == "ASK" and flight.commands[0] != (b"ASKING",):
                address = parse_address(str(replies[index]).split()[-1], self.servers.seed[0])
                asking = self.send(flight.database, [(b"ASKING",), flight.commands[index]], address)
                replies[index] = self.receive(asking)[1]
            code = reply_code(replies[index]) if is_error(replies[index]) else None
            if code == REPLACED:
                raise TargetReplacedError(flight.database)
            if code == "READONLY" and phrases.FENCED_FOLLOWER in str(replies[index]):
                raise replies[index]
            self._is_stale = self._is_stale or code in UNAVAILABLE_CODES
        return replies

    def finish_writes(self, flight: Flight) -> list[Any]:
        """Return the replies to writes, once those with an unknown outcome can no longer take effect."""
        replies = self.receive(flight)
        unknown = [each for each, reply in zip(flight.commands, replies, strict=True) if is_unknown(reply)]
        if not unknown or not self.servers.is_comity:  # See `_connection` for Redis.
            return replies
        undecided = [command for command in unknown if command[0] == b"CLIENT"]
        self.has_unfenced_writes |= len(undecided) < len(unknown)
        patience = self.patience()
        while undecided:
            pairs = list(zip(undecided, self.receive(self.send(flight.database, undecided)), strict=True))
            if any(is_error(reply) and phrases.UNKNOWN_CLIENT_ID in str(reply) for _, reply in pairs):
                self._client_id = secrets.token_hex(8).encode()
            pairs = [
                (each, reply) for each, reply in pairs if self.is_transient(reply) and not _is_final(reply)
            ]
            if undecided := [command for command, _ in pairs]:
                patience.pause(pairs[0][1])
        return replies

    def repeat(self, database: int, commands: Sequence[Command], master: Address | None = None) -> list[Any]:
        """Send idempotent commands until none of the replies is a transient error, and return these.

        With a `master` that is no longer one, the replies are returned as they are.
        """
        patience = self.patience()
        while True:
            replies = self.receive(self.send(database, commands, master))
            if (error := next(filter(self.is_transient, replies), None)) is None:
                return replies
            patience.pause(error)
            self._refresh()
            if master is not None and master not in self.servers.masters:
                return replies

    def on_masters(self, database: int, command: Command) -> dict[Address, Any]:
        """Return every master's reply to an idempotent command."""
        while True:
            self._refresh()
            masters = self.servers.masters
            replies = {master: self.repeat(database, [command], master)[0] for master in masters}
            if masters == self.servers.masters and not any(map(self.is_transient, replies.values())):
                return replies

    def info(self, section: bytes) -> dict[Address, dict[str, str]]:
        """Return the fields of a section of INFO on every master. They are empty if it is not permitted."""
        return {
            master: info_fields(reply) for master, reply in self.on_masters(0, (b"INFO", section)).items()
        }

    def databases(self) -> list[int]:
        """Return the numbers of the databases that have keys. Raise `ValueError` if they cannot be listed."""
        patience = self.patience()
        while True:
            self._refresh()
            try:
                numbers = self.servers.databases()
                break
            except redis.RedisError as error:
                if not isinstance(error, CONNECTION_ERRORS) and not self.is_transient(error):
                    raise
                self._is_stale = True
                patience.pause(error)
        if reason := self.servers.unlisted_databases:
            raise ValueError(f"cannot list the destination's databases: {reason}")
        return numbers

    def rediscover(self) -> None:
        """Ask for the current masters. A master that was replaced may not know it, and accept writes."""
        before = self.servers.layout
        try:
            self.servers.discover()
        except redis.RedisError, ValueError:
            self._is_stale = True
        self._is_stale = self._is_stale or self.servers.layout != before
        self._refresh()

    def close(self) -> None:
        """Close the connections."""
        self._disconnect()
        for seed in self._seeds:
            seed.close()

    def _refresh(self) -> None:
        """Find the masters again if a server has failed or declined, beginning with the next seed."""
        if not self._is_stale:
            return
        self.interruptions += 1
        self.close()
        self._seeds.append(self._seeds.pop(0))
        patience = self.patience()
        while self._is_stale:
            try:
                self._discover()
                self._is_stale = False
            except (redis.RedisError, ValueError) as error:
                patience.pause(error)

    def _discover(self) -> None:
        """Make the first seed that answers the current one, or raise the first error."""
        errors: list[Exception] = []
        for _ in range(len(self._seeds)):
            try:
                self.servers.discover()
                return
            except ValueError as error:
                errors.append(ValueError(str(error).replace("the source", "the destination")))
            except redis.AuthenticationError as error:
                errors.append(redis.AuthenticationError(f"the destination rejected the login: {error}"))
            except redis.RedisError as error:
                errors.append(error)
            self.servers.close()
            self._seeds.append(self._seeds.pop(0))
        raise errors[0]

    def take_connection(self, database: int) -> BulkConnection:
        """Hand over the idle connection to the first master. The caller must close it."""
        self._refresh()
        self._connection(address := self.servers.masters[0], database)
        return self._connections.pop((address, database))

    def _connection(self, address: Address, database: int) -> BulkConnection:
        """Return a connection. A new one to Redis first kills those to the same server that were lost."""
        if (address, database) in self._connections:
            return self._connections[address, database]
        connection = BulkConnection(self.servers.options_for(address, database))
        try:
            optional: list[Command] = [(b"PING",)]
            if self.servers.is_comity:
                optional += [ALLOW_ANY_ORDER, COPYING] if self._is_copying else [ALLOW_ANY_ORDER]
            for reply in filter(is_error, connection.pipeline([*optional, *self.greetings])[len(optional) :]):
                is_passing = self.is_transient(reply) and phrases.FENCED_FOLLOWER not in str(reply)
                raise redis.ConnectionError(reply) if is_passing else reply
            if self.servers.is_comity:
                self.pins.pin(connection, database)
            else:
                for kill in self._orphans.get(address, ()):
                    self.has_unfenced_writes |= kill is None or is_error(connection.call(*kill))
                self._orphans.pop(address, None)
                self._kills[address, database] = _kill_command(connection)
        except redis.RedisError:
            connection.close()
            raise
        self._connections[address, database] = connection
        return connection

    def _fail(self, flight: Flight, address: Address, reply: redis.ResponseError) -> None:
        """Give up a server's connection, and answer its part of the commands."""
        for index in flight.positions.pop(address):
            flight.replies[index] = reply
        name, self._is_stale = (address, flight.database), True
        if (connection := self._connections.pop(name, None)) is not None:
            connection.close()
        if name in self._kills:
            self._orphans.setdefault(address, []).append(self._kills.pop(name))

    def _disconnect(self) -> None:
        self._kills.clear()
        while self._connections:
            self._connections.popitem()[1].close()


def _is_final(error: redis.ResponseError) -> bool:
    return phrases.UNKNOWN_CLIENT_ID in str(error) or phrases.REPLY_DROPPED in str(error)


def _kill_command(connection: BulkConnection) -> Command | None:
    """Return the command that ends a connection. The address is for a restarted server, which reuses IDs."""
    reply = connection.call(b"CLIENT", b"INFO")
    fields = dict(word.partition(b"=")[::2] for word in reply.split()) if isinstance(reply, bytes) else {}
    if not {b"id", b"addr"} <= fields.keys():
        return None
    return b"CLIENT", b"KILL", b"ID", fields[b"id"], b"ADDR", fields[b"addr"]
