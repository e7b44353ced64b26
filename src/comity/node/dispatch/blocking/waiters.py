"""The state of one blocking command, and what its arguments say about its wait."""

from collections.abc import Callable
from functools import lru_cache

import msgspec

from comity.formats import resp
from comity.formats.versions import SUPPORTED
from comity.node.clients.request import ClientRequest
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.errors import PARK_TIMEOUT
from comity.replica import NEVER
from comity.store.command import Command
from comity.store.command_table import keys_of
from comity.store.engines.layout import VALUE
from comity.store.execution import execute_guarded
from comity.store.scripts.fetched_keys import FetchedKeys
from comity.store.types.blocking import parse_timeout_ms, parse_timeout_seconds
from comity.store.types.registry import TYPE_BY_GROUP
from comity.store.types.streams.read_options import option_value, streams_position
from comity.store.types.streams.state import undelivered_entries
from comity.store.values.value import Value
from comity.units import MILLISECOND_NS

MAX_REMEMBERED_POP_BYTES = 1024
MAX_COUNT_DIGITS = 20
_POPPED_KINDS = {
    f"{name} ".encode(): each.kind
    for name, each in TYPE_BY_GROUP.items()
    if each.kind and each.kind.is_popped
}
NULL_REPLIES = (b"*-1\r\n", b"$-1\r\n", b"_\r\n")
"""The null replies with which a blocking command reports that it found nothing."""

POLL_MIN_NS = 50 * MILLISECOND_NS
"""The initial polling interval, as when this node cannot observe changes to the keys. Once an attempt has
found nothing, it doubles each time, up to `POLL_MAX_NS`.
"""
POLL_MAX_NS = 1000 * MILLISECOND_NS

WaitKey = tuple[int, bytes]
"""A key that clients block on, as (group ID, key)."""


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
    is_outstanding: bool = False
    """Whether the connection counts the command as outstanding, as it does from the first attempt on."""
    changes_seen: int = 0
    """The number of change notices that this node had received when the latest attempt began."""
    has_missed_changes: bool = False
    """Whether a subscription was interrupted during the latest attempt."""
    in_flight: bool = False
    """Whether an attempt has been submitted and is not answered yet."""
    is_idle: bool = False
    """Whether the client is in the queues of those that a change can wake."""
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
    """Called once, when the attempt in flight is answered or has taken too long."""

    @property
    def expires_ns(self) -> int:
        """The time from which no more attempts are made."""
        return self.deadline_ns if self.found_nothing else max(self.deadline_ns, self.give_up_ns)

    def last_reply(self, error: bytes = PARK_TIMEOUT) -> bytes:
        """Return the reply that ends the wait without data. It is `error` if no attempt was executed."""
        null = resp.null_array(self.request.connection.protocol)
        return self.unblock_reply or (null if self.found_nothing else error)


def awaited_keys(command: Command, args: list[bytes]) -> list[bytes]:
    """Return the distinct keys that a command waits on, by priority. A move waits only on its source."""
    if command.last_key == -2:  # All arguments but the timeout are keys.
        return list(dict.fromkeys(args[1:-1]))
    return args[1:2] if _is_move(command) else list(dict.fromkeys(keys_of(command, args)))


def _is_move(command: Command) -> bool:
    return command.last_key == 2


def is_valid_pop(command: Command, args: list[bytes], cluster_format: int) -> bool:
    """Return whether a command pops from lists or sorted sets, and replies null if its keys are missing."""
    if not command.timeout_at:
        return False
    is_short = len(args) + sum(map(len, args)) <= MAX_REMEMBERED_POP_BYTES
    return (_finds_nothing if is_short else _finds_nothing.__wrapped__)(cluster_format, *args)


@lru_cache(maxsize=64)  # A worker repeats its command.
def _finds_nothing(cluster_format: int, *args: bytes) -> bool:
    return execute_guarded(FetchedKeys(0, 0, cluster_format), [*args]) in NULL_REPLIES


def pop_of_first_key(command: Command, args: list[bytes]) -> list[bytes] | None:
    """Return a valid pop without its other keys, which do not matter if the first one exists."""
    if _is_move(command):
        return None
    if at := command.numkeys_at:
        return [*args[:at], b"1", args[at + 1], *args[at + 1 + int(args[at]) :]]
    return [*args[:2], args[-1]]


def wait_class_of(command: Command, args: list[bytes]) -> bytes:
    """Return a command's data type and consumer group. Waiters queue separately for each, so that none waits
    behind clients that cannot use the new data.
    """
    group = b"group " + args[2] if args[0].upper() == b"XREADGROUP" else b""
    return command.group.encode() + b" " + group


def timeout_ms(entry: Command, args: list[bytes]) -> float | None:
    """Return how long a command may block: 0 for no limit, or None if it does not block.

    Raise `CommandError` for an invalid timeout.
    """
    if entry.block_option is None:
        at = entry.timeout_at
        return 1000 * parse_timeout_seconds(args[at], SUPPORTED.newest) if at else None
    text = entry.block_option(args)
    return None if text is None else parse_timeout_ms(text)


def data_checks(waiter: Waiter) -> list[tuple[bytes, list[bytes]]]:
    """Return each key that a client waits on, with a command whose reply `shows_data` interprets. There are
    none if the client's command has only one key, which an error must then be about.
    """
    args, command = waiter.args, waiter.request.info.command
    keys = keys_of(command, args)
    if len(keys) == 1:
        return []
    if "streams" not in command.flags:
        return [(key, [b"TYPE", key]) for _, key in waiter.keys]
    ids = args[first_stream_id_position(args) :]
    return [
        (key, [b"XREAD", b"COUNT", b"1", b"STREAMS", key, at]) for key, at in zip(keys, ids, strict=False)
    ]


def shows_data(waiter: Waiter, reply: bytes) -> bool:
    """Return whether the reply to one of `data_checks` shows data that the client waits for."""
    command = waiter.request.info.command
    if "streams" not in command.flags:
        return reply == b"+%b\r\n" % TYPE_BY_GROUP[command.group].name.encode()
    return reply[:1] != b"-" and reply not in NULL_REPLIES


def claims_idle_entries(waiter: Waiter) -> bool:
    """Return whether this is an XREADGROUP with CLAIM, which can succeed through the passing of time."""
    return waiter.request.info.name == "xreadgroup" and option_value(waiter.args, b"CLAIM") is not None


def last_ids_command(args: list[bytes]) -> list[bytes]:
    """Return the command that fetches the last ID of each stream for which XREAD gives the ID `$`, or [] if
    there is no such stream.
    """
    if args[0].upper() != b"XREAD":
        return []
    at = first_stream_id_position(args)
    names = args[2 * at - len(args) : at]
    keys = [key for key, text in zip(names, args[at:], strict=False) if text == b"$"]
    return [b"COMITY.LASTID", *keys] if keys else []


def first_stream_id_position(args: list[bytes]) -> int:
    """Return the position of the first stream ID in the arguments of XREAD."""
    start = min(streams_position(args) + 1, len(args))
    return start + (len(args) - start) // 2


def poppable_elements(group: GroupHandle, key: bytes, wait_class: bytes) -> int:
    """Return the length of a list or sorted set in a local replica, if `wait_class` pops from it, else 0."""
    kind = _POPPED_KINDS.get(wait_class)
    cell = group.machine.context.cell(key) if kind and isinstance(group, LogReplicaBase) else None
    return (
        len(cell[VALUE].trees[0]) if cell and type(cell[VALUE]) is Value and cell[VALUE].kind is kind else 0
    )


def available_pops(group: GroupHandle, key: bytes, waiter: Waiter) -> int:
    """Estimate how often a waiter's command could take jobs from a key of a local replica."""
    args, info = waiter.args, waiter.request.info
    if info.name == "xreadgroup":
        cell = group.machine.context.cell(key) if isinstance(group, LogReplicaBase) else None
        jobs = undelivered_entries(cell[VALUE], args[2]) if cell else 0
        count = option_value(args, b"COUNT") or b""
    else:
        jobs = poppable_elements(group, key, waiter.wait_class)
        count = args[-1] if info.command.numkeys_at and args[-1].isdigit() else b"1"
    limit = int(count[:MAX_COUNT_DIGITS]) if count.isdigit() else 0
    return -(-jobs // limit) if limit else min(jobs, 1)
