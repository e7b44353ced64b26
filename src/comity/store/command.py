"""Entries of the command table: the metadata and the handler of each command."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps

from comity.formats.versions import FIRST, REQUIRES_FINALIZE
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_ENTRY_FORMATS
from comity.store.script_forms import NO_FORM, ScriptForm
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext

Apply = Callable[[CommandContext, list[bytes]], bytes]
"""A command handler: it takes the context and the arguments, name first, and returns the encoded reply."""
Normalize = Callable[[list[bytes]], bytes | None]
BlockOption = Callable[[list[bytes]], bytes | None]
Notify = Callable[[KeyChange], list[str]]
"""Returns the names of all keyspace notifications for a change, usually from `KeyChange.events`."""

ONE_KEY = (1, 1, 1)
"""Key positions as (first, last, step), like the three constants below."""
TWO_KEYS = (1, 2, 1)
ALL_KEYS = (1, -1, 1)
"""Every argument is a key."""
KEY_VALUE_PAIRS = (1, -1, 2)

READ_ACCESS = ("RO access",)
"""A value for `Command.key_access`, like the other `_ACCESS` constants."""
METADATA_ACCESS = ("RO",)
READ_UPDATE_ACCESS = ("RW access update",)
OVERWRITE_ACCESS = ("OW update",)
CREATE_ACCESS = ("OW insert",)
INSERT_ACCESS = ("RW insert",)
UPDATE_ACCESS = ("RW update",)
DELETE_ACCESS = ("RM delete",)

ALL_SHARDS_TIP = "request_policy:all_shards"
MULTI_SHARD_TIP = "request_policy:multi_shard"
SUM_REPLIES_TIP = "response_policy:agg_sum"
ALL_SUCCEEDED_TIP = "response_policy:all_succeeded"
NONDETERMINISTIC_TIP = "nondeterministic_output"
RANGE_SCAN_TIP = "request_policy:special"
"""The routing tip of a range scan, which has no standard request policy."""

SLOW_ON_LARGE_VALUE = "the value is large, because it is rewritten"
"""A value for `Command.slow_on`."""
SLOW_ON_MANY_KEYS = "there are many keys"


@dataclass(frozen=True, slots=True, eq=False)
class Command:
    """The table entry of a command, or of a subcommand of a container such as CLIENT."""

    name: bytes
    """The upper-case name, which is `CONTAINER|NAME` for a subcommand."""
    arity: int
    """The argument count, including the name. A negative value -N means at least N."""
    flags: frozenset[str]
    """The command's properties. COMMAND reports only the flags that Redis defines.

    From Redis: "write", "readonly", "fast", "denyoom", "admin", "noscript", "loading", "stale", "no_auth",
    "allow_busy" and "skip_slowlog". "dangerous" is an ACL category.

    Where the command runs:

    - "connection": the node answers it, without the state machine.
    - "script": it runs a script on the client's node.
    - "timed": its reply depends on the time, so it needs a log entry although it writes nothing.
    - "internal": only nodes may send it.
    - "unpredictable": it may cost far more than the size of its keys and arguments, or has a limit of its
      own, so a transaction that contains it is tried before it runs.

    When it is allowed:

    - "no_multi": a transaction may not contain it. Nor may it contain node commands of the group "comity".
    - "in_script": the node answers it at once for a script. `command` sets this flag on every node command
      that has neither "noscript" nor "publishes", except SELECT, which concerns only the script. Such a
      command must not reply later, and may run again.
    - "skips_multi": it runs at once during MULTI instead of being queued.
    - "in_subscribe": a RESP2 client may send it while subscribed.
    - "no_acl_lease": it is answered even if the node cannot confirm that its ACLs are current. It must
      then change nothing and reveal no data.
    - "removes": it only removes data, so it is accepted while the disk is full.
    - "takes_work": it may give a job to a worker, so a stopping node withholds it.
    - "needs_log": only a mode with a log supports it.
    - "basic": without options, every leaderless mode supports it.
    - "per_key": a leaderless mode may split it into one operation per key.

    What its arguments are:

    - "publishes": a Pub/Sub message. Scripts defer it until their writes are committed.
    - "shard_channels": channels that hash to slots, as keys do.
    - "streams": its keys follow the word STREAMS.
    - "stores": a STORE or STOREDIST option may name a further key.
    - "reads_any_key": patterns or a query, through which it may read keys that it does not name.
    - "lists_keys": no keys. It lists or counts those of a database.
    - "names_database": its key and another database.
    - "secret": possibly passwords, which MONITOR and SLOWLOG redact.
    """
    first_key: int
    last_key: int
    step: int
    """With `first_key` and `last_key`, the key positions as in Redis: 0 for none, negative from the end."""
    apply: Apply
    group: str
    """The documentation group, such as "string" or "hash". It is not a replication group."""
    since: str
    """The Redis version that COMMAND DOCS reports as having introduced the command."""
    summary: str
    complexity: str
    min_format: int
    """The first cluster format in which all nodes support it; see `comity.formats.versions`."""
    event: str | Notify
    """The keyspace notification for each key that it changes, or "" for none. `command` defaults to the
    lower-case name. https://valkey.io/topics/notifications/ lists the events.
    """
    syntax: str = ""
    """The arguments after the name, in the notation of `comity.store.introspection.syntax`."""
    slow_on: str = ""
    """The condition under which the command is slow, for the reference. Empty if there is none."""
    key_access: tuple[str, ...] = ()
    """The flags of each Redis key specification, such as "RW update". A single entry covers all keys."""
    tips: tuple[str, ...] = ()
    """Redis command tips for proxies, as COMMAND INFO reports them."""
    subcommands: tuple[Command, ...] = ()
    numkeys_at: int = 0
    """The position of the numkeys argument, or 0 if the command has none."""
    timeout_at: int = 0
    """The position of a blocking command's timeout in seconds, or 0 if it has none."""
    block_option: BlockOption | None = None
    """For a command that blocks only with BLOCK, returns the argument of that option, or None."""
    script: ScriptForm = NO_FORM
    normalize: Normalize | None = None
    """Runs at the client's node. It returns a last argument with the same effect, which the handler receives
    as `Normalized` and need not check, or None to log the command as it is.
    """

    def may_add(self, args: list[bytes]) -> bool:
        """Return whether a call may add data, so that `maxmemory` rejects it."""
        if self.name == b"XGROUP" and len(args) > 1:
            return args[1].upper() in (b"CREATE", b"CREATECONSUMER")
        if self.name == b"REV.TXN":  # Kubernetes deletes in transactions. A value may look like the keyword.
            return any(len(word) == 3 and word.upper() == b"PUT" for word in args[2:])
        return "denyoom" in self.flags

    @property
    def title(self) -> str:
        """The name as users type it, such as CLIENT ID."""
        return self.name.decode().replace("|", " ")


def command(
    usage: str,
    arity: int,
    flags: str,
    apply: Apply,
    group: str,
    since: str,
    summary: str,
    *,
    min_format: int | None = None,
    event: str | Notify | None = None,
    key: tuple[int, int, int] = (0, 0, 0),
    access: tuple[str, ...] = (),
    complexity: str = "O(1)",
    slow_on: str = "",
    tips: str = "",
    subcommands: tuple[Command, ...] = (),
    numkeys_at: int = 0,
    timeout_at: int = 0,
    block_option: BlockOption | None = None,
    script: ScriptForm = NO_FORM,
    normalize: Normalize | None = None,
) -> Command:
    """Build a table entry from a `usage` string, which is the name followed by the syntax.

    `key` is (first, last, step). `flags` and `tips` are separated by spaces. Only a node command, which is
    never logged, may leave out `min_format`.
    """
    if min_format is None:
        if "connection" not in flags.split():
            raise TypeError(f"{usage} needs a min_format")
        min_format = FIRST
    if numkeys_at:
        key = (key[0] or numkeys_at + 1, -1, key[2] or 1)
    name, _, syntax = usage.partition(" ")
    if (
        "connection" in flags.split()
        and name != "SELECT"
        and {"noscript", "publishes"}.isdisjoint(flags.split())
    ):
        flags += " in_script"
    return Command(
        name=name.encode(),
        arity=arity,
        flags=frozenset(flags.split()),
        first_key=key[0],
        last_key=key[1],
        step=key[2],
        apply=_from_format(min_format, apply) if min_format > WITH_ENTRY_FORMATS else apply,
        group=group,
        since=since,
        summary=summary,
        complexity=complexity,
        min_format=min_format,
        event=name.lower() if event is None else event,
        syntax=syntax,
        slow_on=slow_on,
        key_access=access,
        tips=tuple(tips.split()),
        subcommands=subcommands,
        numkeys_at=numkeys_at,
        timeout_at=timeout_at,
        block_option=block_option,
        script=script,
        normalize=normalize,
    )


def _from_format(min_format: int, apply: Apply) -> Apply:
    """Wrap a handler so that it fails in an older log entry. Nodes reject such a command too, but a script
    reaches the handler directly, and the leader may learn of the upgrade after the client's node.
    """

    @wraps(apply)
    def checked(ctx: CommandContext, args: list[bytes]) -> bytes:
        if ctx.format >= min_format:
            return apply(ctx, args)
        reason = "is not supported in a Byzantine cluster" if ctx.has_fixed_format else REQUIRES_FINALIZE
        raise CommandError(b"ERR '%b' %b" % (args[0].lower(), reason.encode()))

    return checked


def move_events(source: str, destination: str) -> Notify:
    """Return the `Command.event` of a command that moves data from its first key to its second."""
    return lambda change: change.events(source if change.key == change.args[1] else destination)


def mpop_events(change: KeyChange) -> list[str]:
    """The `Command.event` of LMPOP, ZMPOP and their blocking variants."""
    events = {b"LEFT": "lpop", b"RIGHT": "rpop", b"MIN": "zpopmin", b"MAX": "zpopmax"}
    return change.events(next(filter(None, (events.get(word.upper()) for word in reversed(change.args)))))


def node_only(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Reject a command that reached the state machine although only the client's node can handle it."""
    raise CommandError(b"ERR '%b' concerns a connection and cannot be in the log" % args[0].lower())
