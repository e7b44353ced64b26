"""Internal commands for a group's part in two-phase commit. Only nodes put them into the log.

See `comity.protocols.two_phase` for the protocol, and `comity.store.state.txn_table` for the stored state.
"""

import sys
from collections.abc import Sequence
from operator import itemgetter, methodcaller
from typing import NamedTuple

import msgspec

from comity.formats.resp import OK, bulk
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands import once_receipts
from comity.store.commands.migration import MOVED
from comity.store.commands.once_parts import (
    decode_part,
    earlier_replies,
    record_replies,
    replies_without_digest,
)
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.store.old_formats import (
    WITH_ENTRY_FORMATS,
    WITH_GROUP_LOCKS,
    WITH_RUN_FORMATS,
    WITH_TRANSACTION_SESSIONS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.scripts.effects import Read, are_current, execute_as_of, format_checks
from comity.store.state.context import CommandContext
from comity.store.state.expired_locks import blocks_read
from comity.store.state.txn_table import WHOLE_GROUP, PreparedTxn, TxnId

PREPARE = b"COMITY.PREPARE"
DECIDE = b"COMITY.DECIDE"
FORGET = b"COMITY.FORGET"
VERSIONS = b"COMITY.VERSIONS"
ONCE = b"COMITY.ONCE"
"""A pseudo-command that precedes a participant's commands and carries the client's request ID, by which a
retried transaction is deduplicated. From cluster format 8 on, a `OncePart` follows the ID.
"""
SHARED = b"COMITY.SHARED"
"""A pseudo-command that precedes those of several transactions, from format 17 on. Any of them may then begin
with `ONCE` or end with a receipt.
"""
KEEP = b"COMITY.KEEP"
"""The command that stores the replies of a committed exactly-once transaction."""
RUN_FORMAT = b"COMITY.FORMAT"
"""A pseudo-command that precedes a vote's effects from format 9 on, and names the format of their run. A new
leader that has not yet learned of the upgrade may log the decision in an older format.
"""
WITHDRAWN_VERSION = -1
"""The catalogue version in the prepare request of a transaction that must no longer run. It is too old for
any group, so a group votes `MOVED`, unless it has voted already. Unlike a vote query, that keeps the replies.
"""
CONSENT = -1
"""A participant that is no group, from format 17 on. Only the coordinator gets its yes vote, so any group may
abort the transaction; see `comity.node.txn.commit.revocable`.
"""
MALFORMED = b"ERR malformed transaction"

CHANGED = b"-CHANGED\r\n"
"""A no vote: a watched key has changed."""
LOCKED = b"-LOCKED\r\n"
"""A no vote: another transaction has locked a key."""
REFUSED = b"-REFUSED\r\n"
"""A no vote: this group has already aborted the transaction."""
FORGOTTEN = b"-FORGOTTEN\r\n"
"""The reply instead of a vote for a transaction so old that its outcome may have been garbage-collected."""
CLIENT_ERROR = b"-TOLD "
"""The prefix of a no vote that carries an error for the client, such as an unknown outcome or a
work limit.
"""
REPLAY = b"-REPLAY "
"""The prefix of a no vote that carries the reply to an earlier attempt; see `once_receipts`."""
HAS_RETRY = CLIENT_ERROR + b"TRYAGAIN a transaction of the batch is a retry\r\n"
"""A no vote on a `SHARED` batch. As after any error, its transactions are then prepared separately."""
WORK_LIMIT_PREFIX = b"-TRYAGAIN"
"""The prefix of the reply to a command that was rejected because its log entry exceeded a work limit."""
COMMITTED = b"+COMMITTED\r\n"
"""The reply to a prepare or a vote query for a transaction that has already committed."""

FLUSH_COMMANDS = frozenset({b"FLUSHDB", b"FLUSHALL"})
WHOLE_GROUP_COMMANDS = FLUSH_COMMANDS | {b"DBSIZE", b"KEYS", b"SCAN", b"RANDOMKEY"}
"""The commands that lock all keys of a group when a transaction is prepared, from format 9 on."""

_key_of, _is_work_limit_error = itemgetter(0), methodcaller("startswith", WORK_LIMIT_PREFIX)
_encode = msgspec.msgpack.Encoder().encode
_decode_versions = msgspec.msgpack.Decoder(list[tuple[int, int]]).decode
_decode_watches = msgspec.msgpack.Decoder(list[Read]).decode
_decode_commands = msgspec.msgpack.Decoder(list[list[bytes] | bytes]).decode
_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode


_decode_name = msgspec.msgpack.Decoder(tuple[TxnId, list[int]]).decode


def encode_prepare(
    name: TxnId,
    participants: Sequence[int],
    version: int,
    watches: Sequence[Read],
    commands: Sequence[Sequence[bytes] | bytes] | msgspec.Raw,
) -> list[bytes]:
    """Return the COMITY.PREPARE command. `version` is the catalogue version that routed the keys."""
    header = _encode((name, participants))
    return [PREPARE, header, b"%d" % version, _encode(watches), _encode(commands)]


def withdrawn(args: list[bytes]) -> list[bytes]:
    """Return a prepare request with the `WITHDRAWN_VERSION`."""
    return [*args[:2], b"%d" % WITHDRAWN_VERSION, *args[3:]]


def encoded_commands(args: list[bytes]) -> msgspec.Raw:
    """Return the commands of a prepare request without copying them, for `encode_prepare`."""
    return msgspec.Raw(args[4])


def decode_prepare(args: list[bytes]) -> tuple[TxnId, list[int], list[list[bytes]]] | None:
    """Return the transaction, participants and commands of a prepare request, or None if it is malformed."""
    try:
        (name, participants), commands = _decode_name(args[1]), _decode_commands(args[4])
    except msgspec.MsgspecError:
        return None
    return name, participants, [each for each in commands if isinstance(each, list) and each]


def pending_work(ctx: CommandContext, args: list[bytes]) -> tuple[list[bytes], list[list[bytes]]]:
    """Return the keys that COMITY.PREPARE or COMITY.DECIDE will validate, and the commands to run."""
    try:
        if args[0] == DECIDE:
            vote = ctx.txns.votes.get(_decode_name(args[1])[0])
            return [], [] if vote is None else vote.effects
        watches, commands = _decode_watches(args[3]), _decode_commands(args[4])
    except msgspec.MsgspecError, IndexError:
        return [], []
    return [watch[0] for watch in watches], [each for each in commands if isinstance(each, list)]


def encode_vote_query(name: TxnId, participants: Sequence[int]) -> list[bytes]:
    """Return the COMITY.ASK command, which queries a participant's vote."""
    return [b"COMITY.ASK", _encode((name, participants))]


def encode_decide(name: TxnId, participants: Sequence[int], committed: bool, floor: int) -> list[bytes]:
    """Return the COMITY.DECIDE command, which sends the outcome to a participant. See `decide` for
    `floor`.
    """
    return [DECIDE, _encode((name, participants)), b"%d" % committed, b"%d" % floor]


def committed_by(args: list[bytes]) -> dict[TxnId, list[int]]:
    """Return the transaction of a COMITY.DECIDE with its participants, or nothing for an abort."""
    return dict([_decode_name(args[1])]) if args[2] == b"1" else {}


def encode_forget(name: TxnId, *, exactly: bool) -> list[bytes]:
    """Return the COMITY.FORGET command, which garbage-collects the outcome of `name`, or, without `exactly`,
    those of a range of its coordinator's transactions.
    """
    return [FORGET, _encode((name, [])), b"%d" % exactly]


def _decode_txn_and_participants(args: list[bytes]) -> tuple[TxnId, list[int]]:
    """Decode the transaction ID and the participants from a command's first argument."""
    try:
        return _decode_name(args[1])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None


def versions(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.VERSIONS version key...: return the keys' WATCH versions, or MOVED if the catalogue `version` is
    older than the group's last freeze, for a migration or for SWAPDB.
    """
    if integer(args[1]) < ctx.frozen_version:
        return MOVED
    return encode_versions_reply([ctx.version(key) for key in args[2:]])


def encode_versions(version: int, keys: Sequence[bytes]) -> list[bytes]:
    """Return the COMITY.VERSIONS command for `keys`, routed by catalogue `version`."""
    return [VERSIONS, b"%d" % version, *keys]


def encode_versions_reply(versions: Sequence[tuple[int, int]]) -> bytes:
    """Encode a reply to COMITY.VERSIONS."""
    return bulk(_encode(versions))


def decode_versions_reply(reply: bytes) -> list[tuple[int, int]]:
    """Decode a reply to COMITY.VERSIONS."""
    return _decode_versions(reply.partition(b"\r\n")[2][:-2])


class _RequestIds(NamedTuple):
    """What identifies the exactly-once transactions in a prepare request."""

    onces: list[tuple[list[bytes], slice]]
    """The arguments of each `ONCE`, with the positions of its commands."""
    receipts: list[list[bytes]]
    is_shared: bool


def _split_request_ids(given: list[list[bytes] | bytes]) -> tuple[_RequestIds, list[list[bytes] | bytes]]:
    """Separate a prepare request's pseudo-commands from its commands."""
    ids = _RequestIds([], [], given[:1] == [[SHARED]])
    if not ids.is_shared:
        if given and isinstance(given[0], list) and given[0][0] == ONCE:
            ids.onces.append((given[0][1:], slice(None)))
            given = given[1:]
        if given and isinstance(given[-1], list) and given[-1][:1] == [once_receipts.RECEIPT]:
            ids.receipts.append(given[-1])
            given = given[:-1]
        return ids, given
    commands: list[list[bytes] | bytes] = []
    for args in given[1:]:
        if isinstance(args, bytes) or args[0] not in (ONCE, once_receipts.RECEIPT):
            commands.append(args)
        elif args[0] == ONCE:
            ids.onces.append(
                (args[1:], slice(len(commands), len(commands) + len(decode_part(args[2]).places)))
            )
        else:
            ids.receipts.append(args)
    return ids, commands


def prepare(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.PREPARE name version watches commands: run the commands speculatively, lock their keys and vote.

    A yes vote is the encoded replies of the commands. A no vote is an error reply. A repeated prepare may
    instead get `COMMITTED`, `FORGOTTEN`, or a work limit error, after which the coordinator retries.
    """
    try:
        watches, commands = _decode_watches(args[3]), _decode_commands(args[4])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    name, participants = _decode_txn_and_participants(args)
    txns = ctx.txns
    if watches and ctx.format >= WITH_RUN_FORMATS:
        watches = [watch for watch in watches if watch[2] not in format_checks(ctx.format)]
    ids, commands = _split_request_ids(commands)
    once = ids.onces[0][0] if ids.onces and not ids.is_shared else []
    vote = txns.votes.get(name)
    if vote is not None:
        return _repeat_vote(ctx, vote, once, commands)
    outcome = txns.outcomes.get(name)
    if outcome is not None:
        return txns.replies.get(name, COMMITTED) if outcome.committed else REFUSED
    if txns.rejects(name):
        return FORGOTTEN
    no_vote = b""
    if integer(args[2]) < ctx.frozen_version:
        no_vote = MOVED
    elif once and (known := _stored_replies(ctx, once)):
        if known[:1] == b"-":
            no_vote = known
        else:
            txns.prepare(name, PreparedTxn(participants, [], [], [], ctx.now_ms, ctx.index))
            return known
    elif known := _vote_against_retries(ctx, ids):
        no_vote = known
    elif watches and not _are_unchanged(ctx, watches):
        no_vote = CHANGED
    else:
        tried = ctx.speculate(ctx, commands, ctx.now_ms, ctx.index)
        reads = tried.reads.union(map(_key_of, watches)) - tried.writes
        error = tried.rejection or _work_limit_error(tried.replies)
        no_vote = error and CLIENT_ERROR + error[1:]
        whole = _whole_group_commands(commands) if ctx.format >= WITH_GROUP_LOCKS else frozenset()
        flushes = not whole.isdisjoint(FLUSH_COMMANDS)
        if whole:
            (tried.writes if flushes else reads).add(WHOLE_GROUP)
        if txns.votes and (
            txns.blocks(tried.writes, writes=True)
            or (reads and blocks_read(ctx, reads, ctx.format))
            or (whole and (txns.blocks(None, writes=True) if flushes else blocks_read(ctx, None, ctx.format)))
        ):
            no_vote = LOCKED
    if no_vote:
        txns.record_outcome(name, False, participants, ctx.now_ms)
        return no_vote
    reads, writes, effects = sorted(reads), sorted(tried.writes), tried.effects
    if ids.onces or ids.receipts:
        protocol = b"%d" % ctx.protocol
        kept = [[KEEP, each[0], protocol, _encode(tried.replies[own]), *each[1:]] for each, own in ids.onces]
        effects = [*effects, *kept, *ids.receipts]
    if ctx.format >= WITH_RUN_FORMATS:
        effects = [[RUN_FORMAT, b"%d" % ctx.format], *effects]
    txns.prepare(name, PreparedTxn(participants, reads, writes, effects, ctx.now_ms, ctx.index))
    if ctx.changes.enabled:
        if flushes:
            ctx.changes.all_keys_changed = True
        else:
            ctx.changes.locked_keys += writes
    txns.keep_replies(name, replies := bulk(_encode(tried.replies)))
    return replies


def _repeat_vote(
    ctx: CommandContext, vote: PreparedTxn, once: list[bytes], commands: Sequence[list[bytes] | bytes]
) -> bytes:
    """Answer a duplicate prepare. The keys are locked, so a rerun gives the same replies."""
    # The client's session may have moved on since, which must not turn a vote for writes into a no.
    is_first_run = vote.effects and ctx.format >= WITH_TRANSACTION_SESSIONS
    if once and not is_first_run and (known := _stored_replies(ctx, once)):
        return known
    again = _speculate_again(ctx, commands, vote)
    return _work_limit_error(again) or bulk(_encode(again))  # The coordinator retries after that error.


def _work_limit_error(replies: list[bytes]) -> bytes:
    return next(filter(_is_work_limit_error, replies), b"")


def _vote_against_retries(ctx: CommandContext, ids: _RequestIds) -> bytes:
    """Return a no vote if a receipt's request has been or is being executed, or any request of a shared
    batch. Otherwise return empty bytes.
    """
    if ids.receipts and once_receipts.is_any_undecided(ctx, ids.receipts):
        return LOCKED
    if not ids.is_shared:
        return _vote_against_retry(ctx, ids.receipts[0]) if ids.receipts else b""
    names = {once[0] for once, _ in ids.onces}.union(map(once_receipts.request_name, ids.receipts))
    has_retry = (
        len(names) < len(ids.onces) + len(ids.receipts)
        or any(_stored_replies(ctx, once) for once, _ in ids.onces)
        or any(_vote_against_retry(ctx, receipt) for receipt in ids.receipts)
    )
    return HAS_RETRY if has_retry else b""


def _vote_against_retry(ctx: CommandContext, receipt: list[bytes]) -> bytes:
    try:
        reply = once_receipts.earlier_reply(ctx, receipt)
    except CommandError as error:
        return CLIENT_ERROR + error.text + b"\r\n"
    return b"" if reply is None else REPLAY + reply


def _are_unchanged(ctx: CommandContext, watches: list[Read]) -> bool:
    if ctx.format >= WITH_WHOLE_REQUESTS:
        return are_current(ctx, watches, ctx.now_ms)
    return all(ctx.unchanged(*watch) for watch in watches)


def _format_and_effects(vote: PreparedTxn) -> tuple[int, list[list[bytes]]]:
    """Return the format in which a vote was prepared (0 before format 9), and its write commands."""
    if vote.effects and vote.effects[0][0] == RUN_FORMAT:
        return int(vote.effects[0][1]), vote.effects[1:]
    return 0, vote.effects


def _speculate_again(
    ctx: CommandContext, commands: Sequence[list[bytes] | bytes], vote: PreparedTxn
) -> list[bytes]:
    """Return the replies of a prepared transaction, by repeating its run in the format that it had.
    It was within the limit on elements, which may have been lowered since.
    """
    entry_format, max_elements = ctx.format, ctx.logged_max_elements
    ctx.logged_max_elements = sys.maxsize
    ctx.format = _format_and_effects(vote)[0] or min(entry_format, WITH_ENTRY_FORMATS)
    try:
        return list(ctx.speculate(ctx, commands, vote.tried_ms, vote.tried_index).replies)
    finally:
        ctx.format, ctx.logged_max_elements = entry_format, max_elements


def _whole_group_commands(commands: Sequence[list[bytes] | bytes]) -> frozenset[bytes]:
    return WHOLE_GROUP_COMMANDS.intersection(
        [args[0].upper() for args in commands if isinstance(args, list) and args]
    )


def _stored_replies(ctx: CommandContext, once: list[bytes]) -> bytes:
    """Return the stored replies of a retried request, or empty bytes if it is new. Return a no vote if they
    are lost, or if this group has the whole reply.
    """
    try:
        if len(once) > 1:
            replies = earlier_replies(ctx, once[0], decode_part(once[1]))
        else:
            replies = replies_without_digest(ctx, once[0])
    except CommandError as error:
        return CLIENT_ERROR + error.text + b"\r\n"
    if isinstance(replies, bytes):
        return REPLAY + replies
    return b"" if replies is None else bulk(_encode(replies))


def store_replies(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.KEEP name protocol answers [part]: store the replies of a committed exactly-once transaction."""
    if len(args) > 4:
        record_replies(ctx, args[1], integer(args[2]), _decode_replies(args[3]), decode_part(args[4]))
    else:
        ctx.clients.store_reply(args[1], 1, integer(args[2]), args[3], ctx.now_ms)
    return OK


def query_vote(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.ASK name: return this group's vote. If it has not voted, record a permanent no, unless the
    transaction is so old that its outcome may have been forgotten.
    """
    name, participants = _decode_txn_and_participants(args)
    if name in ctx.txns.votes:
        return OK
    outcome = ctx.txns.outcomes.get(name)
    if outcome is not None:
        return COMMITTED if outcome.committed else REFUSED
    if ctx.txns.rejects(name):
        return FORGOTTEN  # It may have committed, so a late query must not get an abort.
    ctx.txns.record_outcome(name, False, participants, ctx.now_ms)
    return REFUSED


def decide(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.DECIDE name committed floor: apply or discard the prepared writes, and release the locks.

    Unless `floor` is 0, also garbage-collect the outcomes of the coordinator's transactions up to that
    number. With `CONSENT`, a commit gets `REFUSED` if an abort came first, and `FORGOTTEN` if one may have.
    """
    name, participants = _decode_txn_and_participants(args)
    committed, floor = args[2] == b"1", integer(args[3])
    vote = ctx.txns.record_outcome(name, committed, participants, ctx.now_ms)
    if vote is not None and committed:
        run_format, effects = _format_and_effects(vote)
        keys_before = ctx.keys
        execute_as_of(ctx, effects, vote.tried_ms, run_format)
        if ctx.keys != keys_before:
            ctx.txns.last_count_change = ctx.index
    outcome = ctx.txns.outcomes.get(name)
    if floor:
        ctx.txns.forget((name[0], name[1], floor), exactly=False)
    if committed and CONSENT in participants:
        return FORGOTTEN if outcome is None else OK if outcome.committed else REFUSED
    return OK


def forget(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.FORGET name exactly: garbage-collect an outcome that all participants know. If `exactly` is 0,
    do so for a range of its coordinator's transactions; see `TxnTable.forget`.
    """
    ctx.txns.forget(_decode_txn_and_participants(args)[0], exactly=args[2] == b"1")
    return OK


# fmt: off
COMMANDS = (
    *once_receipts.COMMANDS,
    command(
        "COMITY.VERSIONS version key...", -3, "readonly internal", versions, "transactions", "7.0.0",
        "Return the versions of keys", key=(2, -1, 1), min_format=FIRST,
    ),
    command(
        "COMITY.PREPARE name version watches commands", 5, "write internal", prepare, "transactions", "7.0.0",
        "Vote on a cross-shard transaction", min_format=FIRST,
    ),
    command(
        "COMITY.KEEP name protocol answers [part]", -4, "write internal", store_replies, "transactions",
        "7.0.0", "Store the replies of an exactly-once transaction", min_format=FIRST,
    ),
    command(
        "COMITY.ASK name", 2, "write internal", query_vote, "transactions", "7.0.0",
        "Return this group's vote, or vote no", min_format=FIRST,
    ),
    command(
        "COMITY.DECIDE name committed floor", 4, "write internal", decide, "transactions", "7.0.0",
        "Commit or abort a prepared transaction", min_format=FIRST,
    ),
    command(
        "COMITY.FORGET name exactly", 3, "write internal", forget, "transactions", "7.0.0",
        "Garbage-collect the outcome of a transaction", min_format=FIRST,
    ),
)
# fmt: on
