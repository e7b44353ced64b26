"""OBJECT and MEMORY, which inspect a value. Encoding names are those that Redis would report."""

from comity.formats.resp import array, simple
from comity.formats.resp import integer as number
from comity.store.command import METADATA_ACCESS, READ_ACCESS, command
from comity.store.compat.arguments import arity_error, integer_at_least, syntax_error
from comity.store.compat.replies import bulk
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_IDLE_TIME_ERROR
from comity.store.state.context import CommandContext
from comity.store.state.write_back_cache import weight_of
from comity.store.types.registry import type_of

_SUBCOMMANDS = (b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT")
NODE_MEMORY_SUBCOMMANDS = frozenset({b"DOCTOR", b"HELP", b"MALLOC-STATS", b"PURGE", b"STATS"})
"""The subcommands of MEMORY that the client's node answers, without a group."""
FREQUENCY_NOT_TRACKED = (
    b"ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that "
    b"when switching between policies at runtime LRU and LFU data will take some time to adjust."
)
IDLE_TIME_NOT_TRACKED = (
    b"ERR idle time is not tracked: it needs maxmemory with an LRU or LFU maxmemory-policy, and a node with "
    b"a replica of the key"
)


def object_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """OBJECT: inspect a value, such as the encoding that Redis would use. For IDLETIME and FREQ, see
    `AccessTracker.usage_reply`.
    """
    sub = args[1].upper()
    if sub == b"HELP" and len(args) == 2:
        return array([simple(f"OBJECT {name.decode()} <key>") for name in _SUBCOMMANDS])
    if sub not in _SUBCOMMANDS:
        raise CommandError(b"ERR unknown subcommand '%b'. Try OBJECT HELP." % args[1][:128])
    if len(args) != 3:
        raise arity_error(b"object|" + sub)
    ctx.charge_local_visits(0)  # The reply may differ between replicas.
    cell = ctx.cell(args[2])
    if cell is None:
        return ctx.null
    if sub == b"ENCODING":
        return bulk(type_of(cell[VALUE]).encoding_name(cell[VALUE], ctx.encoding_limits))
    if sub == b"FREQ":
        raise CommandError(FREQUENCY_NOT_TRACKED)
    if sub == b"IDLETIME" and ctx.format >= WITH_IDLE_TIME_ERROR:
        raise CommandError(IDLE_TIME_NOT_TRACKED)
    return number(1 if sub == b"REFCOUNT" else 0)


def memory(ctx: CommandContext, args: list[bytes]) -> bytes:
    """MEMORY: estimate the memory usage of a key."""
    sub = args[1].upper()
    if sub in NODE_MEMORY_SUBCOMMANDS and not ctx.inside_client_once:
        raise CommandError(b"ERR MEMORY %b describes a node, and is not allowed in a script" % sub)
    if sub != b"USAGE":
        raise CommandError(b"ERR unknown subcommand '%b'. Try MEMORY USAGE." % args[1][:128])
    if len(args) not in (3, 5) or (len(args) == 5 and args[3].upper() != b"SAMPLES"):
        raise syntax_error()
    if len(args) == 5:
        integer_at_least(args[4], b"ERR syntax error")
    cell = ctx.cell(args[2])
    if cell is None:
        return ctx.null
    value = cell[VALUE]
    if value.__class__ is bytes:
        return number(weight_of(args[2], value))
    value.recompute_sizes()  # The cached weight depends on when this replica loaded the value.
    return number(weight_of(args[2], b"") + value.weight)


# fmt: off
COMMANDS = (
    command(
        "OBJECT subcommand key", -2, "readonly", object_, "generic", "2.2.3",
        "Inspect a value, such as the encoding that Redis would use", key=(2, 2, 1), access=READ_ACCESS,
        tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
    command(
        "MEMORY subcommand key [SAMPLES count]", -2, "readonly", memory, "generic", "4.0.0",
        "USAGE estimates the size of a key; STATS, DOCTOR, PURGE and MALLOC-STATS take no key and concern "
        "this node", key=(2, 2, 1), access=METADATA_ACCESS, min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
