"""Submits the node's own commands to a group: evictions, catalogue updates, transaction steps, migrated keys.

These commands bypass the dispatcher, so they are not subject to ACLs or admission control. A migration can
therefore fill a group that clients cannot reach yet.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain

from comity.node.clients.client_state import Input, Tracing
from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo
from comity.node.clients.connection import UNUSED_PARSER, Connection
from comity.node.clients.request import ClientRequest, finish_in_order
from comity.node.clients.session import Session
from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import OVERLOADED
from comity.node.runtime.spans import ActiveSpan
from comity.replica import LINEARIZABLE
from comity.store.command_table import INTERNAL, TABLE

COMMAND_INFO_BY_NAME = {name: CommandInfo(command) for name, command in {**TABLE, **INTERNAL}.items()}
CATALOGUE_READ = [b"WATCH", b""]
"""The read path recognizes this object by its identity."""

OnReplies = Callable[[list[bytes]], None]


def are_valid_group_commands(commands: list[list[bytes]]) -> bool:
    """Return whether the list is not empty, and each command is one that groups execute, with valid arity."""
    routes = [COMMAND_INFO_BY_NAME.get(args[0]) for args in commands]
    return bool(routes) and all(
        route is not None and route.kind != LOCAL and route.min_args <= len(args) <= route.max_args
        for route, args in zip(routes, commands, strict=True)
    )


def size_of(commands: list[list[bytes]]) -> int:
    """Return the total length of the commands' arguments."""
    return sum(map(len, chain.from_iterable(commands)))


def anonymous_session(protocol: int = 2, is_subrequest: bool = False) -> Connection:
    """Return an internal connection for commands to a local replica whose caller needs only the replies."""
    return Connection(-1, "", Input(UNUSED_PARSER), 0, is_subrequest=is_subrequest, protocol=protocol)


def new_session(
    context: NodeContext,
    protocol: int = 2,
    trace: ActiveSpan | None = None,
    session: Session | None = None,
    is_subrequest: bool = False,
    database: int = 0,
    client_id: int = 0,
) -> Connection:
    """Return an internal connection for commands that may be proxied. The receiving node also treats them as
    internal.

    The connection collects the session tokens of its commands. `protocol` is the RESP version of the replies.
    """
    number, now_ns = -context.next_request_id(), context.now_ns
    return Connection(
        number,
        "",
        Input(UNUSED_PARSER),
        now_ns,
        client_id=client_id,
        is_internal=True,
        is_subrequest=is_subrequest,
        database=database,
        session=session or Session(),
        protocol=protocol,
        tracing=Tracing(trace),
    )


def submit_empty_read(replica: GroupHandle, finish: OnReplies, for_catalogue: bool = False) -> None:
    """Call `finish` once a local log replica has applied everything committed so far, or with an error. A
    read `for_catalogue` need not wait for the changes of keys.
    """
    context, info = replica.context, COMMAND_INFO_BY_NAME[b"WATCH"]
    commands = [CATALOGUE_READ if for_catalogue else [b"WATCH", b""]]
    session, now_ns = new_session(context), context.now_ns
    replica.submit(ClientRequest(session, replica, info, READ, LINEARIZABLE, commands, now_ns, finish=finish))


def submit(
    group: GroupHandle,
    commands: list[list[bytes]],
    done: Callable[[list[bytes]], list[bytes] | None] | None,
    session: Connection | None = None,
) -> bytes:
    """Execute commands in a group. Return b"", or the error reply for the first command that it rejects.

    The commands must be all reads or all writes. Any group may split them into batches, and `done` is called
    with the replies of each batch, in order. If `done` is None, or returns the reply to a sole command, the
    replies go to the output of `session`. After a rejection, nothing is executed.
    """
    batches, error = _batches(group, commands, done, session or anonymous_session())
    for batch in () if error else batches:
        group.submit(batch)
    return error


def submit_and_gather(
    group: GroupHandle, commands: list[list[bytes]], done: OnReplies, session: Connection
) -> None:
    """Like `submit`, but call `done` once, with one reply for each command and in their order. If a command
    is rejected, the others get `OVERLOADED`, which says that nothing was done.
    """
    gathered: list[bytes] = []

    def gather(replies: list[bytes]) -> None:
        gathered.extend(replies)
        if len(gathered) == len(commands):
            done(gathered)

    batches, error = _batches(group, commands, gather, session)
    if error:
        accepted = sum(len(batch.commands) for batch in batches)
        done([error if at == accepted else OVERLOADED for at in range(len(commands))])
        return
    for batch in batches:
        group.submit(batch)


def _batches(
    group: GroupHandle,
    commands: list[list[bytes]],
    done: Callable[[list[bytes]], list[bytes] | None] | None,
    session: Connection,
) -> tuple[list[ClientRequest], bytes]:
    """Return the requests for the commands before the first that the group rejects, and its error or b""."""
    route = COMMAND_INFO_BY_NAME[commands[0][0]]
    size = size_of(commands)
    now_ns = group.context.now_ns
    mode, level = (READ, session.session.level or LINEARIZABLE) if route.kind == READ else (LOG, group.level)
    run = ClientRequest(session, group, route, mode, level, commands, now_ns, size, len(commands), done)
    batches = [run]
    if group.validates_commands:
        run.commands = []
        for words in commands:
            args = words if words[0].isupper() else [words[0].upper(), *words[1:]]
            error = group.check_command(run, COMMAND_INFO_BY_NAME[args[0]], args)
            if error is OVERLOADED and run.commands:
                run = ClientRequest(session, group, route, mode, level, [], now_ns, size, 0, done)
                batches.append(run)
                error = group.check_command(run, COMMAND_INFO_BY_NAME[args[0]], args)
            if error is not None:
                return batches, error
            run.commands.append(args)
            run.count = len(run.commands)
        finish_in_order(batches)
    return batches, b""


def submit_or_fail(
    group: GroupHandle,
    commands: list[list[bytes]],
    done: OnReplies,
    protocol: int = 2,
    session: Session | None = None,
) -> None:
    """Call `submit` on a new internal connection. If the group rejects the commands, pass `done` the error
    reply.
    """
    if error := submit(group, commands, done, new_session(group.context, protocol, session=session)):
        done([error])


def read_from_groups(
    reads: Sequence[tuple[GroupHandle, list[list[bytes]], OnReplies]],
    done: OnReplies,
    protocol: int = 2,
    session: Session | None = None,
) -> None:
    """Send each group its commands, of which the first must return a bulk string, and pass the replies to the
    group's callback. Once all groups have answered, call `done` with the errors of those that failed.
    `session` collects the positions of the reads.
    """
    pending = set(range(len(reads)))
    errors: list[bytes] = []

    def on_replies(position: int, replies: list[bytes]) -> None:
        if position not in pending:
            return
        pending.remove(position)
        _, commands, on_success = reads[position]
        if len(replies) != len(commands):  # A proxy has split the commands.
            errors.append(OVERLOADED)
        elif replies[0][:1] != b"$":
            errors.append(replies[0])
        else:
            on_success(replies)
        if not pending:
            done(errors)

    for position, (group, commands, _) in enumerate(reads):
        submit_or_fail(group, commands, partial(on_replies, position), protocol, session)
    if not reads:
        done(errors)


def submit_one_batch(group: GroupHandle, writes: list[list[bytes]], done: OnReplies) -> int:
    """Execute as many leading writes as the group accepts in one batch, and return their number.

    `done` is called once, unless that number is 0.
    """
    route, now_ns = COMMAND_INFO_BY_NAME[writes[0][0]], group.context.now_ns
    run = ClientRequest(anonymous_session(), group, route, LOG, group.level, [], now_ns, finish=done)
    for args in writes:
        if group.check_command(run, COMMAND_INFO_BY_NAME[args[0]], args) is not None:
            break
        run.commands.append(args)
    run.count = accepted = len(run.commands)
    if accepted:
        group.submit(run)
    return accepted
