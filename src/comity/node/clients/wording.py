"""Rewords errors whose original bytes cannot change, just before a client receives them.

Two kinds of error cannot change. Nodes of different releases compare some proxied replies byte for byte. And
an error produced while a log entry is applied can be stored (`CLIENT ONCE` replies, transaction votes),
counts toward the size limits of its batch, and is signed by Byzantine replicas, so every replica and every
replay must produce the same bytes.

A new text keeps the error code, and every fragment of `formats.phrases` that clients have got before.
"""

import re
from collections.abc import Sequence

from comity.formats import phrases, resp
from comity.formats.keyspace_names import is_database_keyspace, keyspace_of_group
from comity.formats.reply_arrays import map_errors, split_array
from comity.node.clients.command_info import CommandInfo
from comity.node.runtime import errors
from comity.node.runtime.script_errors import ScriptFailure, marked
from comity.store import execution
from comity.store.commands import migration, ranges
from comity.store.sessions import client_sessions, receipts
from comity.store.state import context

_MIGRATING = f"TRYAGAIN the keys are migrating to another shard: {phrases.NOTHING_DONE}; try again".encode()
_REPLY_DROPPED = (
    f"INDETERMINATE the command was executed once, but its reply is {phrases.REPLY_DROPPED}".encode()
)

REWORDED_ERRORS: dict[bytes, bytes] = {
    errors.MOVED: f"TRYAGAIN the keyspace has been reconfigured: {phrases.NOTHING_DONE}; try again".encode(),
    errors.HELD: _MIGRATING,
    errors.REPLICA_BEHIND: (
        f"TRYAGAIN this node is catching up: {phrases.NOTHING_DONE}; use another node".encode()
    ),
    errors.REPLY_NOT_STORED: _REPLY_DROPPED,
    b"INDETERMINATE the command was carried out, and its answer is too large to be brought from the node "
    b"that holds the keyspace: ask that node, see KEYSPACE INFO": (
        b"INDETERMINATE the command was executed, but its reply is too large to proxy: connect to a replica "
        b"of the keyspace (see KEYSPACE INFO)"
    ),
    f"{phrases.BACKEND_DOWN}%b': ".encode(): b"CLUSTERDOWN external backend of keyspace '%k': ",
    b"ERR the engine of '%b': ": b"ERR external backend of keyspace '%k': ",
    b"NOPERM this order is not signed by a client of the charter in force": (
        b"NOPERM the request is not signed by a client in the current charter"
    ),
    b"ERR malformed order": b"ERR malformed signed request",
    client_sessions.UNKNOWN_CLIENT: (
        f"INDETERMINATE {phrases.UNKNOWN_CLIENT_ID} in this keyspace, or has expired: nothing was done "
        "now, but an earlier attempt may have been executed; start again with a new client id and "
        "sequence 1"
    ).encode(),
    client_sessions.TOO_MANY_FORGOTTEN: (
        f"TRYAGAIN too many short-lived {phrases.TOO_MANY_CLIENT_IDS}: {phrases.NOTHING_DONE}; reuse each"
        " client id for many requests, or try again in a few hours"
    ).encode(),
    client_sessions.ANSWER_DROPPED: _REPLY_DROPPED,
    receipts.BELOW_WINDOW: (
        f"INDETERMINATE the reply for this sequence number is {phrases.REPLY_DROPPED}: nothing was done "
        "now, but an earlier attempt may have been executed"
    ).encode(),
    execution.READ_REPLY_TOO_LARGE: (
        b"TRYAGAIN the replies of this pipeline or transaction are too large: this read was not executed; "
        b"send fewer commands at a time"
    ),
    execution.INTERNAL_ERROR: (
        f"{phrases.INTERNAL_ERROR}: the command may have been partly executed; please report the bug".encode()
    ),
    context.ENTRY_OUTPUT_EXCEEDED: (
        f"TRYAGAIN this batch of commands would create too much data: {phrases.NOTHING_DONE}; send this "
        "command again after the earlier ones have replied"
    ).encode(),
    context.COMMAND_OUTPUT_EXCEEDED: (
        b"ERR the command would create more than %d bytes; split it into smaller commands"
    ),
    context.TOO_MANY_VISITED: (
        f"TRYAGAIN this batch of commands would scan too many keys or elements: {phrases.NOTHING_DONE}; "
        "send this command again separately"
    ).encode(),
    context.NOT_ALLOWED_IN_ONCE: (
        f"ERR {phrases.CLIENT_ONCE} cannot store a reply that can differ between nodes: send this command"
        " separately"
    ).encode(),
    migration.TOO_LARGE: (
        b"ERR with key '%b', the command would read more than %d bytes across keyspaces or shards: nothing "
        b"was done; use a hash tag to put its keys in one shard"
    ),
    ranges.NOT_RANGE_PARTITIONED_ERROR: (
        b"ERR keyspace '%b' does not store its keys in order: if it is log-replicated, run KEYSPACE ALTER %b "
        b"PARTITION range, and follow the progress with KEYSPACE INFO %b"
    ),
    b"ERR a pattern has at most %d bytes": b"ERR a pattern can have at most %d bytes",
    b"ERR a key of %d bytes takes too long to compare with so many sets": (
        b"ERR the pattern has too many character classes to match against a key of %d bytes"
    ),
    b"ERR the keys have more than %d bytes; use SCAN": b"ERR the reply would exceed %d bytes; use SCAN",
    b"ERR the answer would have more than %d bytes; ask for fewer keys at a time": (
        b"ERR the reply would exceed %d bytes; request fewer keys at a time"
    ),
    b"ERR the answer would have more than %d bytes; ask for less at a time": (
        b"ERR the reply would exceed %d bytes; request fewer elements at a time"
    ),
    b"ERR value is out of range, at most %d are drawn at a time": (
        b"ERR value is out of range, the count can be at most %d"
    ),
}
"""Maps the start of each error whose bytes cannot change to the text that clients get. `%b` and `%d` copy
values from the original, in order. `%k` copies a replication group's name, shortened to its keyspace's name.
"""

_PLACEHOLDER = re.compile(rb"%[bdk]")
_ABORTED = f"-EXECABORT {phrases.DISCARDED}".encode()
"""The prefix of an EXEC error that quotes another error."""
_NOT_RANGE_PARTITIONED = b"-" + ranges.NOT_RANGE_PARTITIONED_ERROR.partition(b"%b")[0]
_NO_QUORUM = errors.NO_QUORUM.partition(b":")[0]
_STORAGE_TIMEOUT = resp.error(
    f"CLUSTERDOWN timed out waiting for storage: {phrases.NOTHING_DONE}; try again, or see comity status"
)
_MISREAD_XADD = (b"-ERR wrong number of arguments", b"-ERR Invalid stream ID")
_NO_IDMP = (
    f"-ERR XADD with IDMP or IDMPAUTO is not supported; use {phrases.CLIENT_ONCE} to make a retry safe\r\n"
).encode()
_SCRIPT_LOCATION = re.compile(phrases.SCRIPT_LOCATION.encode())


def _pattern(frozen: bytes) -> re.Pattern[bytes]:
    """Compile a key of `REWORDED_ERRORS` into a regular expression with one group for each placeholder."""
    text = re.escape(frozen.removeprefix(b"-").removesuffix(b"\r\n"))
    return re.compile(text.replace(b"%d", rb"(\d+)").replace(b"%b", rb"(.{0,4096}?)"))


_RULES = [
    (_pattern(frozen), _PLACEHOLDER.split(new), _PLACEHOLDER.findall(new))
    for frozen, new in REWORDED_ERRORS.items()
]
"""For each entry of `REWORDED_ERRORS`: its pattern, the literal parts of the new text, and the placeholders
between them.
"""


def _keyspace_of(group: bytes) -> bytes:
    return keyspace_of_group(group.decode("latin-1")).encode("latin-1")


def reworded(reply: bytes) -> bytes:
    """Return an error reply in its current wording. Any other reply is returned unchanged, and so is an error
    that a script has returned, as opposed to one that its command has raised.
    """
    if reply[:1] != b"-":
        return reply
    if isinstance(reply, ScriptFailure):
        reply = bytes(reply)
        if not _SCRIPT_LOCATION.search(reply):
            return reply
    start = len(_ABORTED) if reply.startswith(_ABORTED) else 1
    for pattern, texts, placeholders in _RULES:
        if found := pattern.match(reply, start):
            parts = [reply[:start], texts[0]]
            for placeholder, value, text in zip(placeholders, found.groups(), texts[1:], strict=True):
                parts += [_keyspace_of(value) if placeholder == b"%k" else value, text]
            return b"".join([*parts, reply[found.end() :]])
    return reply


def without_quorum(reply: bytes) -> bytes:
    """Reword a timeout for a cluster of one node, which can wait only for its storage."""
    return (
        _STORAGE_TIMEOUT if reply.startswith(_NO_QUORUM) and not isinstance(reply, ScriptFailure) else reply
    )


def naming_database(keyspace: str, replies: list[bytes]) -> list[bytes]:
    """Put a numbered database's keyspace into the errors of COMITY.RANGE. The state machine derives the name
    from the key's prefix, which such a keyspace does not have.
    """
    if not is_database_keyspace(keyspace):
        return replies
    error = b"-%b\r\n" % (ranges.NOT_RANGE_PARTITIONED_ERROR % ((keyspace.encode(),) * 3))
    return [error if reply.startswith(_NOT_RANGE_PARTITIONED) else reply for reply in replies]


def naming_unsupported_option(args: list[bytes], reply: bytes) -> bytes:
    """Explain the error for XADD with an option of Redis 8.6, which the state machine takes for an ID."""
    if not reply.startswith(_MISREAD_XADD) or args[0].upper() != b"XADD" or b"*" not in args[2:]:
        return reply
    options = {word.upper() for word in args[2 : args.index(b"*", 2)]}
    return reply if options.isdisjoint((b"IDMP", b"IDMPAUTO")) else _NO_IDMP


def reworded_within(reply: bytes, queued: Sequence[tuple[CommandInfo, list[bytes]]] = ()) -> bytes:
    """Like `reworded`, and also for the errors inside the reply to an EXEC of the commands `queued`."""
    if b"\r\n-" not in reply:
        return reworded(reply)
    if reply[:1] != b"*" or len(results := split_array(reply)) != len(queued):
        return map_errors(_reworded_element, reply)
    return resp.array(
        [
            _reworded_element(marked(result))
            if info.runs_script and result[:1] == b"-"
            else map_errors(_reworded_element, result)
            for (info, _), result in zip(queued, results, strict=True)
        ]
    )


def _reworded_element(error: bytes) -> bytes:
    """Reword an error inside the reply to EXEC. A client would take LOADING for a rejection of the EXEC."""
    error = reworded(error)
    return (
        b"-ERR the transaction has run, and one result is: " + error[1:]
        if error[:9] == b"-LOADING "
        else error
    )
