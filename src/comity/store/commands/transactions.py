"""Commands that contain other commands: EXEC and CLIENT ONCE.

EXEC is logged as [EXEC, watches, commands], the last two in msgpack. Each watch is [key, version, last
deletion], from `StateMachine.versions`. Each command is a list of arguments, or the bytes of a reply that the
node has already computed (such as for PING). From format 14 on, the `RequestId` of CLIENT ONCE may follow.
"""

from collections.abc import Sequence
from itertools import starmap

import msgspec

from comity.formats.resp import OK, array, bulk
from comity.formats.versions import FIRST
from comity.store.command import ALL_KEYS, METADATA_ACCESS, command, node_only
from comity.store.commands.once_parts import WHOLE, OncePart, earlier_replies, record_replies
from comity.store.commands.once_receipts import RequestId, decode_request_id
from comity.store.commands.transaction_bound import limit_rejection
from comity.store.compat.arguments import INTEGER_MAX, arity_error, integer
from comity.store.compat.replies import translate_nulls
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_ENTRY_FORMATS, WITH_LARGE_REQUESTS, WITH_WHOLE_REQUESTS
from comity.store.sessions.receipts import Receipt, digest_of, scope_of
from comity.store.state.context import CommandContext

MALFORMED = b"ERR malformed transaction"
_ABORTED = b"-EXECABORT Transaction discarded because of: "
_LEADER_BEHIND = b"TRYAGAIN the leader has not learned of the upgrade yet: nothing was done; try again"

_encode = msgspec.msgpack.Encoder().encode
_decode_watches = msgspec.msgpack.Decoder(list[tuple[bytes, int, int]]).decode
_decode_commands = msgspec.msgpack.Decoder(list[list[bytes] | bytes]).decode


def encode_exec(
    watches: Sequence[tuple[bytes, int, int]],
    commands: Sequence[Sequence[bytes] | bytes],
    once: RequestId | None = None,
) -> list[bytes]:
    """Return the logged form of EXEC for a transaction."""
    logged = [b"EXEC", _encode(watches), _encode(commands)]
    return logged if once is None else [*logged, _encode(once)]


def decode_exec(args: list[bytes]) -> tuple[list[bytes], list[list[bytes]]]:
    """Return the watched keys and the commands of a logged EXEC, without the replies that the node has
    already computed. Both lists are empty if it is malformed.
    """
    try:
        watches, commands = _decode_watches(args[1]), _decode_commands(args[2])
    except msgspec.MsgspecError, IndexError:
        return [], []
    return [watch[0] for watch in watches], [each for each in commands if not isinstance(each, bytes)]


def aborted_reply(rejection: bytes) -> bytes:
    """Return the reply to EXEC if its commands reach a hard limit with this error."""
    return _ABORTED + rejection[1:]


def exec_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """EXEC: execute the commands atomically, unless a watched key changed or they would exceed a hard limit.
    An error does not stop the others.
    """
    if len(args) != 3:
        return _exec_once(ctx, args)
    try:
        watches, commands = _decode_watches(args[1]), _decode_commands(args[2])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    if watches and not all(starmap(ctx.unchanged, watches)):
        return ctx.null_array
    if ctx.format < WITH_WHOLE_REQUESTS:
        return _exec_within_budgets(ctx, commands)
    if rejection := limit_rejection(ctx, commands, len(args[2])):
        return aborted_reply(rejection)
    if ctx.before_transaction:
        ctx.before_transaction(commands)
    ctx.inside_transaction = True
    try:
        return array([given if isinstance(given, bytes) else ctx.execute(ctx, given) for given in commands])
    finally:
        ctx.inside_transaction = False


def _exec_once(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Execute a transaction that has a request ID, or replay its reply. A leader that has not yet learned of
    the upgrade logs it in a format before 14.
    """
    if len(args) != 4 or ctx.has_fixed_format:
        raise arity_error(b"exec")
    if ctx.format < WITH_WHOLE_REQUESTS:  # Not every replica would build the reply.
        raise CommandError(_LEADER_BEHIND)
    name, digest, _, scope = decode_request_id(args[3])
    try:
        commands = _decode_commands(args[2])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    places = [place for place, given in enumerate(commands) if not isinstance(given, bytes)]
    earlier = earlier_replies(ctx, name, OncePart(digest, places, scope))
    if isinstance(earlier, bytes):
        return earlier
    if earlier is not None:
        replies = iter(earlier)
        return array([given if isinstance(given, bytes) else next(replies) for given in commands])
    reply = exec_(ctx, args[:3])
    if reply.startswith(_ABORTED):
        return b"-" + reply.removeprefix(_ABORTED)  # As across shards.
    if reply != ctx.null_array:
        record_replies(ctx, name, ctx.protocol, [reply], OncePart(digest, [WHOLE], scope))
    return reply


def _exec_within_budgets(ctx: CommandContext, commands: list[list[bytes] | bytes]) -> bytes:
    """Execute a transaction that was logged before format 10. The entry's budgets may reject its commands."""
    left, limits = ctx.reply_budget, ctx.limits
    if ctx.format >= WITH_LARGE_REQUESTS:
        ctx.limits = limits.for_transaction(len(commands))
    answers = []
    try:
        for given in commands:
            answer = given if isinstance(given, bytes) else ctx.execute(ctx, given)
            ctx.reply_budget -= len(answer)
            answers.append(answer)
    finally:
        ctx.limits = limits
    ctx.reply_budget = left  # The caller charges the combined reply.
    return array(answers)


def client(ctx: CommandContext, args: list[bytes]) -> bytes:
    """CLIENT ONCE id sequence command [argument ...]: execute a command, or replay its stored reply."""
    if len(args) < 2 or args[1].upper() != b"ONCE":
        raise CommandError(b"ERR only CLIENT ONCE can be in the log")
    if len(args) < 5:
        raise arity_error(b"client|once")
    client_id, sequence, once = args[2], integer(args[3]), args[4:]
    if not 0 < len(client_id) <= ctx.clients.limits.client_id_bytes:
        raise CommandError(b"ERR a client id has 1 to %d bytes" % ctx.clients.limits.client_id_bytes)
    if not 1 <= sequence <= INTEGER_MAX:
        raise CommandError(b"ERR a sequence is 1 or more")
    # A leader that has not yet heard of the upgrade still logs format 7, also for a client with receipts.
    with_digest = ctx.format >= WITH_ENTRY_FORMATS or ctx.clients.receipts(client_id) is not None
    if with_digest:
        scope, digest = scope_of(ctx.keys_in(once, ctx.format)), digest_of([once[0].upper(), *once[1:]])
        kept = ctx.clients.find_request(client_id, sequence, scope, digest, ctx.now_ms)
    else:
        kept = ctx.clients.find(client_id, sequence, ctx.now_ms)
    if kept is not None:
        protocol, answer = kept
        assert answer is not None
        return answer if protocol == ctx.protocol else translate_nulls(answer, ctx.protocol)
    # The reply becomes replicated state, so every replica builds it, even without a waiting client.
    left, ctx.reply_budget = ctx.reply_budget, ctx.limits.made_per_entry - ctx.generated_bytes
    ctx.inside_client_once = True
    answer = ctx.execute(ctx, once)
    ctx.reply_budget, ctx.inside_client_once = left, False
    if ctx.format < WITH_WHOLE_REQUESTS:
        ctx.generated_bytes += len(answer)
    if answer.startswith(b"-TRYAGAIN "):
        return answer  # Nothing was executed, so a retry must not count as a duplicate.
    if with_digest:
        ctx.clients.record(client_id, Receipt(sequence, scope, digest, ctx.protocol, answer), ctx.now_ms)
    else:
        ctx.clients.store_reply(client_id, sequence, ctx.protocol, answer, ctx.now_ms)
    return answer


def watch(ctx: CommandContext, args: list[bytes]) -> bytes:
    """WATCH, as logged for Byzantine-mode clients: return the current versions of the keys, which the client
    passes back in EXEC.
    """
    return bulk(_encode([ctx.version(key) for key in args[1:]]))


def unwatch(ctx: CommandContext, args: list[bytes]) -> bytes:
    """UNWATCH: do nothing, because EXEC has already checked the watched keys."""
    return OK


# fmt: off
_TRANSACTION = "connection noscript loading stale fast allow_busy"

COMMANDS = (
    command(
        "MULTI", 1, _TRANSACTION, node_only, "transactions", "1.2.0", "Begin a transaction",
    ),
    command(
        "EXEC", 1, "connection noscript loading stale skip_slowlog", exec_, "transactions", "1.2.0",
        "Execute a transaction, unless a watched key has changed",
        complexity="depends on the queued commands", slow_on="the queued commands are slow", min_format=FIRST,
    ),
    command(
        "DISCARD", 1, _TRANSACTION, node_only, "transactions", "2.0.0", "Discard a transaction",
    ),
    command(
        "WATCH key...", -2, _TRANSACTION, watch, "transactions", "2.2.0",
        "Abort the next transaction if one of these keys changes first", key=ALL_KEYS, access=METADATA_ACCESS,
        complexity="O(N) in the number of keys", min_format=FIRST,
    ),
    command(
        "UNWATCH", 1, _TRANSACTION, unwatch, "transactions", "2.2.0", "Stop watching all keys",
        min_format=FIRST,
    ),
)
# fmt: on
