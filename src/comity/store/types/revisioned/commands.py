"""The REV commands. Every reply is an array that begins with the map's revision, or 0 for a missing one."""

from collections.abc import Callable
from functools import partial, wraps

from comity.formats.etcd_stores import is_long
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.command import (
    METADATA_ACCESS,
    ONE_KEY,
    READ_ACCESS,
    READ_UPDATE_ACCESS,
    UPDATE_ACCESS,
    Apply,
    command,
)
from comity.store.compat.arguments import (
    NO_SUCH_KEY,
    NOT_AN_INTEGER,
    arity_error,
    integer,
    integer_at_least,
    syntax_error,
)
from comity.store.compat.replies import bulk, joined_bulks
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_REVISIONED_MAPS
from comity.store.state.context import CommandContext
from comity.store.types.revisioned import (
    errors,
    events,
    leases,
    numbering,
    ranges,
    renumbering,
    requests,
    space,
)
from comity.store.types.revisioned.layout import ALL_NAMES, LEASE, NUMBER, Numbering
from comity.store.types.revisioned.ranges import PAGE_ROWS, PAGE_VISITS, Budget
from comity.store.types.revisioned.requests import PAGE_BYTES, Words
from comity.store.types.revisioned.transaction_parser import is_read_only, parse_transaction
from comity.store.types.revisioned.transactions import TRANSACTION_BYTES, Run, check_put, run_put, run_range
from comity.store.types.revisioned.versions import STEP_NAMES, SWEEP_NAMES, RevisionedMap
from comity.store.values.value import REVISIONED_MAP, new_value

Handler = Callable[[RevisionedMap, list[bytes]], bytes]


def _unfinished(source: RevisionedMap) -> CommandError:
    return CommandError(errors.RENUMBERING if source.header.renumbering else errors.LOADING)


def _has_new_word(source: RevisionedMap, words: Words, word: bytes) -> bool:
    """Take an option that format 17 lacks, if it comes next."""
    return source.ctx.format >= WITH_GUARDED_STORES and bool(words.option(word))


def reading(handler: Handler) -> Apply:
    """Turn a function that reads a map into the handler of a command."""

    @wraps(handler)
    def apply(ctx: CommandContext, args: list[bytes]) -> bytes:
        value = ctx.value(args[1], REVISIONED_MAP)
        source = RevisionedMap(ctx, new_value(REVISIONED_MAP, ctx.rows) if value is None else value)
        if source.header.is_loading:
            raise _unfinished(source)
        return handler(source, args)

    return apply


def writing(handler: Handler, *, renumbers: bool = False) -> Apply:
    """Turn a function that may change a map into the handler of a command.

    Only one that `renumbers` is called while a renumbering is under way.
    """

    @wraps(handler)
    def apply(ctx: CommandContext, args: list[bytes]) -> bytes:
        target = RevisionedMap(ctx, ctx.for_update(args[1], REVISIONED_MAP))
        if target.header.is_loading and not (renumbers and target.header.renumbering):
            raise _unfinished(target)
        revision, deletions = target.header.revision, target.header.deletions
        reply = handler(target, args)
        if target.is_changed:
            target.store()
            ctx.save(args[1], target.value)
            if revision != target.header.revision or deletions:
                ctx.signal_ready(args[1])
        return reply

    return apply


def _integers(*numbers: int) -> bytes:
    return b":%d\r\n" * len(numbers) % numbers


def _reply(source: RevisionedMap, *numbers: int) -> bytes:
    return b"*%d\r\n%b" % (len(numbers) + 1, _integers(source.header.revision, *numbers))


# -- names


@writing
def put(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.PUT: write the next version of a name."""
    request = requests.parse_put(words := Words(args))
    words.end()
    check_put(target, request)
    return run_put(target, request)


@writing
def put_many(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.MPUT: run a plain REV.PUT for each pair. The last one has the revision of the reply."""
    if len(args) % 2:
        raise syntax_error()
    if len(args) > 2 * STEP_NAMES + 2:
        raise CommandError(errors.TOO_MANY)
    if not all(names := args[2::2]):
        raise CommandError(errors.NO_NAME)
    space.check_room(target)
    for name, value in zip(names, args[3::2], strict=True):
        target.put(name, value, 0)
        target.steps = 0
    return _reply(target)


@writing
def delete(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.DELETE: delete the names in a span, in one revision."""
    request = requests.parse_delete(words := Words(args))
    words.end()
    reply = Run(target, Budget()).deletion(request)
    target.ctx.add_finished_work(len(reply), 0)
    return reply


@reading
def read_range(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.RANGE: return a page of the names in a span."""
    request = requests.parse_range(words := Words(args))
    words.end()
    ranges.check(source, request)
    return run_range(source, request, Budget(request.page_bytes or PAGE_BYTES))


@writing
def transaction(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.TXN: run one of two branches, in at most one revision."""
    reply = Run(target, Budget(TRANSACTION_BYTES)).transaction(parse_transaction(args, target.ctx.format))
    target.ctx.add_finished_work(len(reply), 0)
    return reply


@reading
def read_only_transaction(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.TXN_RO: run a transaction that has only comparisons and ranges."""
    request = parse_transaction(args, source.ctx.format)
    if not is_read_only(request):
        raise CommandError(errors.NOT_READ_ONLY)
    return Run(source, Budget(TRANSACTION_BYTES)).transaction(request)


# -- history


@reading
def read_events(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.EVENTS: return a page of changes. The client's node repeats it after a null reply."""
    request = requests.parse_events(args, source.ctx.format)
    source.check_not_abandoned(request.revision)
    events.check(source, request)
    last = events.last_complete(source, request)
    if last < request.revision and request.timeout is not None:
        return source.ctx.null_array
    last, cursor, found = events.read(source, request, last)
    head = _integers(source.header.revision, last)
    return b"*4\r\n%b%b*%d\r\n%b" % (head, bulk(cursor), len(found), b"".join(found))


@writing
def compact(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.COMPACT: give up the history before a revision. As in etcd, 0 is accepted until the first."""
    revision = integer(args[2])
    target.check_readable(revision)
    if revision:
        if revision == target.header.compacted:
            raise CommandError(errors.COMPACTED % revision)
        target.compact(revision)
    return _reply(target)


@writing
def open_map(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.OPEN: create the map, or make it jump if it may have gone back in time."""
    words, header = Words(args), target.header
    cluster, seen = words.take(), words.revision(0)
    options = set(iter(partial(words.option, b"NEW", b"FORCE"), b""))
    follows_short_maps = _has_new_word(target, words, b"SHORT")
    words.end()
    seen = 0 if numbering.is_abandoned(header, seen) else seen
    is_first = options == {b"NEW"} and not (header.revision or seen)
    is_same = 0 < header.revision >= seen and cluster == header.cluster and b"FORCE" not in options
    if is_first:
        target.touch()
        header.revision, header.compacted = 1, 0
    elif not is_same:
        if follows_short_maps and not header.revision:
            header.numbering = Numbering.SHORT
        target.jump(seen)
        space.make_room(target)
    if is_first or (is_same and cluster):
        _note_short_history(target)
    header.cluster = cluster
    return _reply(target, header.compacted, not (is_first or is_same))


def _note_short_history(target: RevisionedMap) -> None:
    """Record that a map is short, if it is. It must not be a copy, whose source may have advanced."""
    header = target.header
    is_news = header.numbering is Numbering.UNKNOWN and not is_long(header.revision)
    if is_news and target.ctx.format >= WITH_GUARDED_STORES:
        header.numbering, target.is_changed = Numbering.SHORT, True


def jump(ctx: CommandContext, args: list[bytes]) -> bytes:
    """REV.JUMP: make the revision jump, or do a step of a renumbering and say whether more are needed."""
    if len(args) > 2 and ctx.format < WITH_GUARDED_STORES:
        raise arity_error(b"REV.JUMP")
    return _writing_jump(ctx, args)


def _jump(target: RevisionedMap, args: list[bytes]) -> bytes:
    words, header = Words(args), target.header
    option = words.option(b"LONG", b"RENUMBER")
    words.end()
    if not header.revision:
        raise CommandError(NO_SUCH_KEY)
    if option == b"RENUMBER":
        renumbering.step(target)
        return _reply(target, header.renumbering is not None)
    if header.is_loading:
        raise _unfinished(target)
    if option:
        header.numbering = Numbering.LONG
    target.jump()
    return _reply(target)


_writing_jump = writing(_jump, renumbers=True)


# -- leases


@writing
def grant(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.GRANT: create a lease."""
    words = Words(args)
    ttl_seconds, number = words.number(), words.number() if words.option(b"ID") else 0
    words.end()
    return _reply(target, leases.grant(target, number, ttl_seconds), ttl_seconds)


@writing
def renew(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.RENEW: start a lease again."""
    return _reply(target, leases.renew(target, NUMBER.pack(integer(args[2]))))


@writing
def revoke(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.REVOKE: end a lease, and delete its names."""
    leases.revoke(target, NUMBER.pack(integer(args[2])))
    return _reply(target)


@reading
def read_lease(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.LEASE: return the times of a lease, and a page of its names. The cursor is the next name."""
    words = Words(args)
    lease, wants_names = NUMBER.pack(words.number()), words.option(b"NAMES")
    start = words.take() if words.option(b"CURSOR") else b""
    words.end()
    left_seconds, ttl_seconds = leases.times_of(source, lease)
    names, cursor = [], b""
    if wants_names and ttl_seconds:
        found, rest = source.indexed(ALL_NAMES.from_name(start), lease, PAGE_ROWS)
        names, cursor = [name for name, _ in source.existing(found)], rest.start if rest else b""
    head = _integers(source.header.revision, left_seconds, ttl_seconds)
    return b"*5\r\n%b%b*%d\r\n%b" % (head, bulk(cursor), len(names), joined_bulks(names))


@reading
def list_leases(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.LEASES: return a page of the IDs of leases, or of their IDs and TTLs."""
    words = Words(args)
    wants_ttls = words.option(b"WITHTTLS")
    low = source.leases.rank(words.take()) if words.option(b"CURSOR") else 0
    words.end()
    found = source.leases.span_keys(low, low + PAGE_VISITS + 1)
    source.ctx.charge_visits(len(found))
    cursor = found.pop() if len(found) > PAGE_VISITS else b""
    ids = [NUMBER.unpack(each)[0] for each in found]
    if wants_ttls:
        records = zip(ids, source.leases.span_values(low, low + len(ids)), strict=True)
        numbers = b"".join([b"*2\r\n" + _integers(each, LEASE.unpack(record)[0]) for each, record in records])
    else:
        numbers = _integers(*ids)
    return b"*3\r\n:%d\r\n%b*%d\r\n%b" % (source.header.revision, bulk(cursor), len(found), numbers)


def _store_settings(words: Words) -> tuple[int | None, tuple[int, int] | None]:
    """Parse the arguments of `space.configure`."""
    quota_bytes = words.number() if words.option(b"QUOTA") else None
    if not words.option(b"KEEP"):
        return quota_bytes, None
    keep_ms, keep_revisions = (integer_at_least(words.take(), NOT_AN_INTEGER) for _ in range(2))
    return quota_bytes, (keep_ms, keep_revisions)


@writing
def tick(target: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.TICK: move the lease clock, and do a step of the work that is due."""
    words = Words(args)
    times = (
        [integer_at_least(words.take(), NOT_AN_INTEGER) for _ in range(2)] if words.option(b"AFTER") else []
    )
    settings = _store_settings(words) if _has_new_word(target, words, b"STORE") else None
    words.end()
    if settings and target.header.revision:
        space.configure(target, *settings)
    if times:
        leases.advance(target, *times)
    space.maintain(target)
    target.sweep(max(SWEEP_NAMES - leases.expire(target), SWEEP_NAMES // 4))
    return _reply(target, target.header.clock_ms, len(target.leases), leases.has_work(target))


@reading
def info(source: RevisionedMap, args: list[bytes]) -> bytes:
    """REV.INFO: return what a tick returns, and the size of the map.

    From format 18 on, its quota or 0 follows, whether it is full, and whether its jumps are short.
    """
    header = source.header
    state = header.revision, header.clock_ms, len(source.leases), leases.has_work(source), header.compacted
    sizes = len(source.index), source.size_bytes
    fields = _integers(*state, *sizes) + bulk(header.cluster)
    if source.ctx.format < WITH_GUARDED_STORES:
        return b"*8\r\n" + fields
    quota_bytes, is_short = (
        header.space.quota_bytes if header.space else 0,
        header.numbering is Numbering.SHORT,
    )
    return b"*11\r\n" + fields + _integers(quota_bytes, space.is_full(source), is_short)


map_command = partial(command, group="revmap", since="7.0.0", key=ONE_KEY, min_format=WITH_REVISIONED_MAPS)
_SPAN = "name [TO range-end|PREFIX]"
_PER_NAME = "O(log N) for each name"

# fmt: off
COMMANDS = (
    map_command(
        "REV.PUT key name value [LEASE lease-id] [KEEPVALUE] [KEEPLEASE] [PREV]", -4,
        "write denyoom needs_log", put, summary="Set a name in a revisioned map, in a new revision",
        access=READ_UPDATE_ACCESS, complexity="O(log N)",
    ),
    map_command(
        "REV.MPUT key {name value}...", -4, "write denyoom needs_log", put_many,
        summary="Set names in a revisioned map, each in a new revision", access=UPDATE_ACCESS,
        complexity=_PER_NAME,
    ),
    map_command(
        f"REV.DELETE key {_SPAN} [PREV]", -3, "write removes needs_log", delete,
        summary="Delete a name or a span of names, in one revision", access=READ_UPDATE_ACCESS,
        complexity=_PER_NAME,
    ),
    map_command(
        f"REV.RANGE key {_SPAN} [REV revision] [LIMIT limit] [KEYSONLY] [COUNTONLY] [MINMOD min-mod] "
        "[MAXMOD max-mod] [MINCREATE min-create] [MAXCREATE max-create] [SORTBY sort-field] [DESC] "
        "[BYTES page-bytes] [CURSOR page-cursor]", -3, "readonly needs_log", read_range,
        summary="Return a page of names, as they are or as they were at a revision", access=READ_ACCESS,
        complexity=_PER_NAME,
    ),
    map_command(
        "REV.TXN key [IF comparison]... [THEN operation...] [ELSE alternative...]", -2,
        "write denyoom needs_log", transaction, summary="Compare names, and run a branch atomically",
        access=READ_UPDATE_ACCESS, complexity=_PER_NAME,
    ),
    map_command(
        "REV.TXN_RO key [IF comparison]... [THEN operation...] [ELSE alternative...]", -2,
        "readonly needs_log", read_only_transaction, summary="Run a REV.TXN that only reads",
        access=READ_ACCESS, complexity=_PER_NAME,
    ),
    map_command(
        f"REV.EVENTS key revision [NAME {{{_SPAN}}}] [BOUNDS {{numnames bound...}}] [PREV] [COMPACTED] "
        "[BYTES page-bytes] [CURSOR page-cursor] [BLOCK milliseconds]", -3,
        "readonly blocking needs_log", read_events,
        summary="Return a page of the changes from a revision on", access=READ_ACCESS,
        complexity="O(log N) for each change", block_option=requests.events_timeout,
    ),
    map_command(
        "REV.COMPACT key revision", 3, "write removes needs_log", compact,
        summary="Give up the history before a revision", access=UPDATE_ACCESS,
    ),
    map_command(
        "REV.OPEN key cluster-id revision [NEW] [FORCE] [SHORT]", -4, "write removes needs_log", open_map,
        summary="Create a revisioned map, or make its revision jump if it may have gone back",
        access=UPDATE_ACCESS,
    ),
    map_command(
        "REV.JUMP key [LONG|RENUMBER]", -2, "write removes needs_log", jump,
        summary="Move the revision above all earlier ones, and give up the history", access=UPDATE_ACCESS,
    ),
    map_command(
        "REV.GRANT key seconds [ID lease-id]", -3, "write denyoom needs_log", grant,
        summary="Create a lease in a revisioned map", access=UPDATE_ACCESS, complexity="O(log N)",
    ),
    map_command(
        "REV.RENEW key lease-id", 3, "write removes needs_log", renew, summary="Start a lease's TTL again",
        access=UPDATE_ACCESS, complexity="O(log N)", event="",
    ),
    map_command(
        "REV.REVOKE key lease-id", 3, "write removes needs_log", revoke,
        summary="End a lease and delete its names, in one revision", access=UPDATE_ACCESS,
        complexity=_PER_NAME,
    ),
    map_command(
        "REV.LEASE key lease-id [NAMES] [CURSOR page-cursor]", -3, "readonly needs_log", read_lease,
        summary="Return a lease's remaining time, its TTL and a page of its names", access=READ_ACCESS,
        complexity=_PER_NAME,
    ),
    map_command(
        "REV.LEASES key [WITHTTLS] [CURSOR page-cursor]", -2, "readonly needs_log", list_leases,
        summary="Return a page of the IDs of leases", access=READ_ACCESS, complexity="O(1) for each lease",
    ),
    map_command(
        "REV.TICK key [AFTER {clock-ms elapsed-ms}] [STORE [QUOTA quota-bytes] [KEEP {keep-ms keep-count}]]",
        -2, "write removes needs_log", tick,
        summary="Move the lease clock, expire leases, and sweep deletions and compacted history",
        access=UPDATE_ACCESS, complexity=_PER_NAME, event="",
    ),
    map_command(
        "REV.INFO key", 2, "readonly fast needs_log", info,
        summary="Return the revision, lease clock and size of a revisioned map", access=METADATA_ACCESS,
    ),
)
# fmt: on
