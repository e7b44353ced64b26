"""Routes commands to nodes, using the metadata that the server's COMMAND reply provides."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from redis.utils import str_if_bytes

from comity.client.member import Member
from comity.client.topology import LINEARIZABLE, ClusterTopology, Keyspace

IDEMPOTENT_COMMANDS = frozenset(
    {"ECHO", "INFO", "PING", "TIME", "WATCH", "UNWATCH", "SELECT", "SCRIPT EXISTS", "SCRIPT LOAD"}
)
"""Commands that are safe to repeat although the server does not flag them `readonly`."""
BLOCKING_COMMANDS = frozenset({"WAIT", "WAITAOF"})
"""Commands that block although the server does not flag them `blocking`."""
DATABASE_COMMANDS = frozenset({"SELECT", "RESET"})
"""Commands that change the connection's database."""

TRANSACTION_OPENERS = frozenset({"MULTI", "WATCH"})
"""Commands that change what the later commands on their connection do."""
MODAL_COMMANDS = frozenset({"MULTI", "ASKING", "CLIENT"})
"""Commands after which an inserted command could change a result. Of CLIENT, only `MODAL_SUBCOMMANDS` are."""
MODAL_SUBCOMMANDS = frozenset({"CACHING", "REPLY"})
SCRIPT_COMMANDS = frozenset({"EVAL", "EVALSHA", "FCALL"})
"""Commands that may write and then fail with any error."""
CURSOR_COMMANDS = frozenset({"FT.AGGREGATE", "FT.CURSOR"})
"""Commands that may leave a cursor on their node."""

CommandArgs = tuple[Any, ...]


class CommandInfo(NamedTuple):
    """The properties of a command that matter to a client. The defaults describe an unknown command."""

    idempotent: bool = False
    """Whether executing the command twice is harmless."""
    takes_request_id: bool = False
    """Whether the command is a write that a log-replicated keyspace can deduplicate by request ID."""
    accesses_data: bool = True
    """Whether the command may read or write keys."""
    blocks: bool = False
    """Whether the command may block."""
    alters_keyspace: bool = False
    """Whether the command may change a keyspace's definition."""
    changes_database: bool = False
    """Whether the command may change the connection's database."""
    keys: slice = slice(0)
    """The positions of the keys among the arguments; empty if they are not at fixed positions."""
    opens_transaction: bool = False
    """Whether the command is one of `TRANSACTION_OPENERS`."""
    runs_script: bool = False
    """Whether the command is one of `SCRIPT_COMMANDS`."""
    may_be_modal: bool = False
    """Whether the command is one of `MODAL_COMMANDS`."""
    may_leave_cursor: bool = False
    """Whether the command is one of `CURSOR_COMMANDS`."""


UNKNOWN_COMMAND = CommandInfo()


class Request(NamedTuple):
    """One command, with its keys and the replication group that stores them."""

    args: CommandArgs
    info: CommandInfo
    keys: list[bytes]
    keyspace: Keyspace
    """The keyspace of the first key, or the default keyspace if there is no key."""
    group: int | None
    """The ID of the replication group that stores all keys; None if they span groups or are unknown."""
    raw: bool
    """Whether the reply is returned without decoding."""

    def is_modal(self) -> bool:
        """Return whether a command that `may_be_modal` is so with these arguments."""
        name, *rest = (str(str_if_bytes(word)).upper() for word in self.args[:2])
        return name != "CLIENT" or not MODAL_SUBCOMMANDS.isdisjoint(rest)


class CommandRouter:
    """The client's command table, which finds the keys of a command and the node to send it to.

    `level` is the consistency level of reads, and `encode` converts an argument to its wire form.
    """

    def __init__(self, members: ClusterTopology, level: str, encode: Callable[[Any], Any]) -> None:
        self.members, self.level = members, level
        self.table_loaded = False
        self._encode = encode
        self._info_by_name = dict.fromkeys(
            IDEMPOTENT_COMMANDS, CommandInfo(idempotent=True, accesses_data=False)
        )
        for name in DATABASE_COMMANDS:
            info = self._info_by_name.get(name, UNKNOWN_COMMAND)
            self._info_by_name[name] = info._replace(changes_database=True)
        for name in TRANSACTION_OPENERS:
            info = self._info_by_name.get(name, UNKNOWN_COMMAND)
            self._info_by_name[name] = info._replace(opens_transaction=True)
        for name in MODAL_COMMANDS:
            info = self._info_by_name.get(name, UNKNOWN_COMMAND)
            self._info_by_name[name] = info._replace(may_be_modal=True)
        self._info_by_name |= dict.fromkeys(SCRIPT_COMMANDS, CommandInfo(runs_script=True))
        self._info_by_name |= dict.fromkeys(CURSOR_COMMANDS, CommandInfo(may_leave_cursor=True))

    def load_command_table(self, entries: Iterable[Sequence[Any]]) -> None:
        """Load each command's flags and key positions from the server's reply to COMMAND."""
        for name, _, flags, first, last, step, *_ in entries:
            flag_names, title = set(map(str_if_bytes, flags)), str_if_bytes(name).upper()
            self._info_by_name[title] = CommandInfo(
                idempotent="readonly" in flag_names or title in IDEMPOTENT_COMMANDS,
                takes_request_id="write" in flag_names
                and flag_names.isdisjoint({"noscript", "blocking"})
                and title != "MOVE",  # It writes to two groups.
                accesses_data=not flag_names.isdisjoint({"readonly", "write", "movablekeys"})
                or title in ("EXEC", "COMITY.AT"),
                blocks="blocking" in flag_names or title in BLOCKING_COMMANDS,
                alters_keyspace=title in ("KEYSPACE", "SWAPDB"),
                changes_database=title in DATABASE_COMMANDS,
                keys=slice(first, last + 1 or None, step)
                if first and "movablekeys" not in flag_names
                else slice(0),
                opens_transaction=title in TRANSACTION_OPENERS,
                runs_script=title in SCRIPT_COMMANDS,
                may_be_modal=title in MODAL_COMMANDS,
                may_leave_cursor=title in CURSOR_COMMANDS,
            )
        self.table_loaded = True

    def request(self, args: CommandArgs, raw: bool = False) -> Request:
        """Return a command as a `Request`, with its keys and the replication group that stores them.

        With `raw`, its reply is not decoded.
        """
        facts = self._info_by_name.get(args[0])
        if facts is None:
            title = str_if_bytes(args[0])
            args = (*title.split(), *args[1:])  # redis-py gives a sub-command in the first word.
            facts = self._info_by_name.get(title.partition(" ")[0].upper(), UNKNOWN_COMMAND)
        members = self.members
        if facts.may_leave_cursor and members.spreading is not None:
            members.spreading.note_cursor()
        keys = [bytes(self._encode(key)) for key in args[facts.keys]]
        if not keys:
            return Request(args, facts, keys, members.default, None, raw)
        keyspace = members.keyspace_of(keys[0])
        group: int | None = keyspace.shards.group_of(keys[0])
        if len(keys) > 1 and any(members.keyspace_of(key).shards.group_of(key) != group for key in keys):
            group = None
        return Request(args, facts, keys, keyspace, group, raw)

    def choose_node(self, request: Request) -> Member:
        """Return the node to try first: the leader, unless any replica can serve the read by itself, or the
        client keeps to one node.
        """
        if self.members.spreading is not None:
            return self.members.choose()
        keyspace, key = request.keyspace, request.keys[0] if request.keys else b""
        group = keyspace.shards.group_of(key) if request.group is None else request.group
        led = keyspace.logged and (self.level or keyspace.level) == LINEARIZABLE
        if request.keys and request.info.idempotent and not led:
            return self.members.choose(key, keyspace.replicas.get(group, ()))
        return self.members.leader(keyspace, group, key)
