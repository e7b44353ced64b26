"""The measured commands, by kind.

A row is a template. `#` is the number of a key, and `@` the size of its collection. `data` fills in the names
in braces. Commands that are joined by `;` undo each other, or belong together. Within a kind, the rows that
replace members come last, because the earlier ones look for those members.
"""

import re
from typing import NamedTuple

SMALL, LARGE, BOTH = (20,), (1000,), (20, 1000)
"""The sizes of collections that a row is measured with."""


class Row(NamedTuple):
    """One line of the results."""

    kind: str
    template: str
    size: int

    @property
    def title(self) -> str:
        """The text that is printed, and that --only searches."""
        return re.sub("[#{}]", "", self.template.replace("@#", str(self.size)))

    @property
    def command_names(self) -> list[str]:
        """The name of each command."""
        return [command.split()[0] for command in self.template.split(";")]


def _rows(kind: str, sizes: tuple[int, ...], *templates: str) -> list[Row]:
    return [Row(kind, template, size) for template in templates for size in sizes]


CORE_ROWS = (
    *_rows(
        "Strings",
        SMALL,
        "GET text#",
        "GET page#",
        "SET text# {text}",
        "SET page# {page}",
        "SET session{i} {text} EX 9000",
        "SET lock# {i} NX PX 9000; DEL lock#",
        "MGET {texts}",
        "MSET {pairs}",
        "INCR count#",
        "INCRBYFLOAT sum# 0.25",
        "APPEND notes# {m}",
        "GETRANGE page# 100 199",
    ),
    *_rows(
        "Keys",
        SMALL,
        "EXISTS text#",
        "EXPIRE text# 9000",
        "TTL text#",
        "RENAME text# moved#; RENAME moved# text#",
        "SCAN {cursor} MATCH text* COUNT 100",
    ),
    *_rows(
        "Keys",
        BOTH,
        "DUMP hash@#",
        "COPY hash@# out# REPLACE; UNLINK out#",
    ),
    *_rows(
        "Transactions and messages",
        SMALL,
        "PUBLISH news# {text}",
        "MULTI; INCR hits#; EXPIRE hits# 9000; EXEC",
    ),
    *_rows(
        "Bitmaps",
        SMALL,
        "SETBIT bits# {offset} 1",
        "BITCOUNT bits#",
        "BITPOS bits# 1",
        "BITFIELD bits# INCRBY u8 {offset} 1",
        "BITOP AND both# bits# page#",
    ),
    *_rows(
        "Scripts",
        SMALL,
        "EVALSHA {counter} 1 limit#",
        "EVALSHA {window} 1 window# {t}",
        "EVALSHA {bucket} 1 bucket# {t}",
        "SET lock# {i}; EVALSHA {release} 1 lock# {i}",
        "EVALSHA {cjson} 1 job# {json}",
        "EVALSHA {cmsgpack} 0 {m}",
        "EVALSHA {struct} 0 {t} {m}",
        "EVALSHA {bit} 0 {value}",
        "EVALSHA {patterns} 0 app:queue:mail:{m}:{i}",
        "EVALSHA {sum} 1 hash20#",
        "EVALSHA {sum} 1 hash1000#",
    ),
    *_rows(
        "Hashes",
        BOTH,
        "HGET hash@# {m}",
        "HMGET hash@# {ten}",
        "HGETALL hash@#",
        "HSCAN hash@# 0 COUNT 100",
        "HSET hash@# {m} {value}",
        "HINCRBY hash@# count 1",
    ),
    *_rows(
        "Hashes",
        LARGE,
        "HDEL hash@# {m}; HSET hash@# {m} {value}",
        "HEXPIRE hash@# 9000 FIELDS 1 {m}",
    ),
    *_rows(
        "Lists",
        BOTH,
        "LRANGE list@# 0 -1",
        "LPOS list@# {m}",
        "LREM list@# 1 {m}; RPUSH list@# {m}",
        "SORT list@# ALPHA LIMIT 0 10",
    ),
    *_rows(
        "Lists",
        LARGE,
        "LRANGE list@# 0 9",
        "LMOVE list@# list@# RIGHT LEFT",
        "LPUSH list@# {text}; RPOP list@#",
        "LPUSH list@# {text}; LTRIM list@# 0 999",
    ),
    *_rows(
        "Sets",
        BOTH,
        "SISMEMBER set@# {m}",
        "SMEMBERS set@#",
        "SRANDMEMBER set@# 10",
        "SINTER set@# other@#",
        "SUNIONSTORE out# set@# other@#",
        "SADD set@# {i}; SREM set@# {i}",
    ),
    *_rows(
        "Sets",
        LARGE,
        "SDIFF set@# other@#",
        "SADD set@# {i}; SPOP set@#",
    ),
    *_rows(
        "Sorted sets",
        BOTH,
        "ZRANK zset@# {m}",
        "ZRANGE zset@# 0 -1",
        "ZREVRANGE zset@# 0 9 WITHSCORES",
        "ZINCRBY zset@# 1500 {m}",
        "ZUNIONSTORE out# 2 zset@# other@#",
    ),
    *_rows(
        "Sorted sets",
        LARGE,
        "ZSCORE zset@# {m}",
        "ZCOUNT zset@# 0 {t}",
        "ZRANGEBYSCORE zset@# 0 {t} LIMIT 0 10",
        "ZSCAN zset@# 0 COUNT 100",
        "ZINTERSTORE out# 2 zset@# other@#",
        "ZADD zset@# {t} {i}; ZPOPMIN zset@#",
        "ZADD zset@# {t} {i}; ZREMRANGEBYRANK zset@# 0 -1001",
    ),
    *_rows(
        "Streams",
        BOTH,
        "XRANGE stream@# - + COUNT 100",
    ),
    *_rows(
        "Streams",
        LARGE,
        "XPENDING stream@# group",
        "XINFO STREAM stream@#",
        "XADD stream@# MAXLEN ~ 1000 * event {text}",
        "XADD jobs# {i}-0 job {text}; XREADGROUP GROUP group worker COUNT 1 STREAMS jobs# >; "
        "XACK jobs# group {i}-0; XDEL jobs# {i}-0",
    ),
    *_rows(
        "HyperLogLogs",
        BOTH,
        "PFCOUNT log@#",
        "PFADD log@# {i}",
        "PFADD log@# {i}; PFCOUNT log@#",
    ),
    *_rows(
        "HyperLogLogs",
        LARGE,
        "PFMERGE union# log20# log@#",
    ),
    *_rows(
        "Geospatial indexes",
        BOTH,
        "GEOSEARCH geo@# FROMLONLAT 13.5 52.5 BYRADIUS 10 km ASC COUNT 10",
    ),
    *_rows(
        "Geospatial indexes",
        LARGE,
        "GEOADD geo@# {place} {m}",
        "GEODIST geo@# user:0 {m}",
    ),
    *_rows(
        "Geospatial indexes",
        SMALL,
        "GEOSEARCH city FROMLONLAT 13.2 52.1 BYRADIUS 3 km ASC COUNT 10",
    ),
)
"""The rows that are compared with Valkey."""

MODULE_ROWS = (
    *_rows(
        "JSON",
        SMALL,
        "JSON.SET doc# $ {json}",
        "JSON.GET doc#",
        "JSON.GET doc# $.id",
        "JSON.GET doc# $.id $.attempts",
        "JSON.GET doc# $.items[*].price",
        "JSON.GET doc# $.items[?(@.count>8)].sku",
        "JSON.GET doc# $..sku",
        "JSON.MGET {docs} $.id",
        "JSON.TYPE doc# $.items",
        "JSON.ARRLEN doc# $.items",
        "JSON.OBJKEYS doc# $",
        "JSON.SET doc# $.at {t}",
        "JSON.NUMINCRBY doc# $.attempts 1",
        "JSON.TOGGLE doc# $.items[0].gift",
        "JSON.MERGE doc# $ {patch}",
        "JSON.SET doc# $.note {i}; JSON.DEL doc# $.note",
        "JSON.ARRAPPEND doc# $.items {item}; JSON.ARRPOP doc# $.items",
    ),
    *_rows(
        "JSON",
        LARGE,
        "JSON.GET doc@#",
        "JSON.GET doc@# $.id",
        "JSON.GET doc@# $.items[500].price",
        "JSON.NUMINCRBY doc@# $.attempts 1",
    ),
    *_rows(
        "Bloom filters",
        SMALL,
        "BF.EXISTS seen# {m}",
        "BF.EXISTS seen# {i}",
        "BF.MEXISTS seen# {ten}",
        "BF.ADD seen# {m}",
        "BF.ADD seen# {i}",
        "BF.MADD seen# {ten_new}",
        "BF.ADD grown# {i}",
        "BF.CARD seen#",
        "BF.INFO seen#",
    ),
)
"""The rows that are compared with Redis, which needs a module for each kind."""
