"""The rows for hashes, sets, lists, sorted sets, geospatial indexes and streams."""

from collections.abc import Callable, Iterable

from benchmarks.cliffs.connection import Command, flat
from benchmarks.cliffs.servers import Server
from benchmarks.stalls.rows import Action, DataSet, Size, copy, load, member, read, write
from comity.node.runtime.config import NodeLimits
from comity.store.limits import MAX_ELEMENTS

ARGUMENTS = NodeLimits().request_arguments - 10


def members(count: int) -> Iterable[str]:
    """Return the names of the first elements."""
    return map(member, range(count))


def _builder(commands: Callable[[range], list[Command]]) -> Callable[[Server, Size], None]:
    return lambda server, size: load(server, size.elements, commands)


def _hset(key: str, part: range) -> list[Command]:
    return [("HSET", key, *flat((member(n), n) for n in part))]


def _zadd(key: str, part: range) -> list[Command]:
    return [("ZADD", key, *flat((n, member(n)) for n in part))]


def _geoadd(key: str, part: range) -> list[Command]:
    places = ((13 + n * 0.6180339887 % 1, 52 + n * 0.7548776662 % 1, member(n)) for n in part)
    return [("GEOADD", key, *flat(places))]


def _rpush(key: str, part: range) -> list[Command]:
    return [("RPUSH", key, *[n * 7919 % 1_000_003 if n % 10 else -1 for n in part])]


def _xadd(part: range) -> list[Command]:
    return [("XADD", "big", f"{n + 1}-0", "field", member(n)) for n in part]


def _build_lists(server: Server, size: Size) -> None:
    load(server, size.elements, lambda part: _rpush("big", part))
    load(server, size.of(MAX_ELEMENTS), lambda part: _rpush("longest", part))


def _copy_longest(server: Server, size: Size) -> None:
    server.admin("COPY", "longest", "moved")


def _group(server: Server, size: Size) -> None:
    server.admin("XGROUP", "DESTROY", "big", "group")
    server.admin("XGROUP", "CREATE", "big", "group", 0)


class _Restore:
    """A row that restores the DUMP of the key `big`."""

    title, writes = "RESTORE", True

    def prepare(self, server: Server, size: Size) -> Action:
        payload = server.admin("DUMP", "big")
        return write(self.title, lambda _: [("RESTORE", "other", 0, payload)]).prepare(server, size)


HASH = DataSet(
    "hash",
    _builder(lambda part: _hset("big", part)),
    [
        read("HGETALL big"),
        read("HGETALL by 8 clients", lambda _: [("HGETALL", "big")], clients=8),
        read("HMGET of every field", lambda size: [("HMGET", "big", *members(size.elements))]),
        read("HRANDFIELD big -{half} WITHVALUES"),
        read("HSCAN big 0 COUNT 5000000"),
        read("MEMORY USAGE big SAMPLES 0"),
        read("DUMP big"),
        _Restore(),
        write("COPY big other"),
        write("RENAME other renamed", before=copy),
        write("DEL other", before=copy),
        write("UNLINK other", before=copy),
        write("PEXPIRE other 20", before=copy),
        write("MOVE other 1", before=copy),
        write("HSET of every field", lambda size: _hset("other", range(size.elements))),
    ],
)
SET = DataSet(
    "set",
    _builder(lambda part: [("SADD", "big", *map(member, part))]),
    [
        read("SMEMBERS big"),
        read("SMISMEMBER of every member", lambda size: [("SMISMEMBER", "big", *members(size.elements))]),
        read("SRANDMEMBER big {half}"),
        read("SINTER big big"),
        read("SUNION big absent"),
        write("SUNIONSTORE other big"),
        write("SPOP other {half}", before=copy),
        write("SADD of every member", lambda size: [("SADD", "other", *members(size.elements))]),
        write("SADD of 2,100,000 members", lambda size: [("SADD", "other", *members(size.of(ARGUMENTS)))]),
    ],
)
LIST = DataSet(
    "list",
    _build_lists,
    [
        read("SORT big LIMIT 0 10"),
        read("SORT_RO big ALPHA"),
        write("SORT big STORE other"),
        write("LREM other 0 -1", before=copy),
        write("LTRIM other 0 99", before=copy),
        read("LPOS longest absent"),
        read("LRANGE longest 0 -1"),
        read("SORT longest LIMIT 0 10"),
        read("DUMP longest"),
        write("LINSERT longest BEFORE absent 0"),
        write("LREM longest 1 absent"),
        write("COPY longest other"),
        write("SORT longest STORE other"),
        write("RPUSH of 2,100,000 elements", lambda size: _rpush("other", range(size.of(ARGUMENTS)))),
        write("MOVE moved 1", before=_copy_longest),
    ],
)
SORTED_SET = DataSet(
    "zset",
    _builder(lambda part: _zadd("big", part)),
    [
        read("ZRANGE big 0 -1 WITHSCORES"),
        read("ZRANGEBYSCORE big {half} +inf LIMIT 0 10"),
        read("ZUNION 2 big big WITHSCORES"),
        read("ZRANDMEMBER big {half} WITHSCORES"),
        write("ZUNIONSTORE other 1 big"),
        write("ZREMRANGEBYSCORE other 0 {half}", before=copy),
        write("ZPOPMIN other {half}", before=copy),
        write("ZADD of every member", lambda size: _zadd("other", range(size.elements))),
        write("ZADD of 1,050,000 members", lambda size: _zadd("other", range(size.of(ARGUMENTS // 2)))),
    ],
)
GEO = DataSet(
    "geo",
    _builder(lambda part: _geoadd("big", part)),
    [
        read("GEOSEARCH big FROMLONLAT 13.5 52.5 BYRADIUS 1 km ASC COUNT 10"),
        read("GEOSEARCH big FROMLONLAT 13.5 52.5 BYRADIUS 100 km ASC WITHDIST"),
        read("GEORADIUS big 13.5 52.5 50 km ASC COUNT 10"),
        write("GEOSEARCHSTORE other big FROMLONLAT 13.5 52.5 BYRADIUS 100 km"),
    ],
)
_SET, _XRANGE = ("SET", "other", 1), ("XRANGE", "big", "-", "+")
_XINFO = ("XINFO", "STREAM", "big", "FULL", "COUNT", 0)
STREAM = DataSet(
    "stream",
    _builder(_xadd),
    [
        read("XRANGE big - +"),
        read("XREAD STREAMS big 0"),
        read("XINFO STREAM big FULL COUNT 0"),
        read("XINFO and XRANGE between writes", lambda _: [_SET, _XINFO, _SET, _XRANGE, _SET]),
        read("MULTI with XINFO and XRANGE", lambda _: [("MULTI",), _XINFO, _XRANGE, ("EXEC",)]),
        write("XREADGROUP GROUP group reader STREAMS big >", before=_group),
        write("XTRIM other MAXLEN 100", before=copy),
    ],
)
