"""The rows for many keys: listings, transactions, pipelines, scripts and functions."""

from benchmarks.cliffs.connection import Command, flat
from benchmarks.cliffs.servers import Server
from benchmarks.stalls.collection_rows import ARGUMENTS, members
from benchmarks.stalls.rows import DataSet, Size, load, member, read, write
from comity.node.runtime.config import NodeLimits

TRANSACTION_COMMANDS = 250_000
WATCHED_KEYS = NodeLimits().watched_keys
SCAN_LOOP = """
local found, cursor = 0, '0'
repeat
  local page = redis.call('SCAN', cursor, 'MATCH', 'member-*00', 'COUNT', 100)
  cursor, found = page[1], found + #page[2]
until cursor == '0'
return found
"""
COMPUTE_LOOP = "local sum = 0 for n = 1, ARGV[1] do sum = sum + n % 7 end return sum"
READ_LOOP = "for n = 1, ARGV[1] do redis.call('GET', string.format('member-%09d', n)) end"
WRITE_LOOP = "for n = 1, ARGV[1] do redis.call('SET', 'scripted-' .. n, n) end"
LONG_REPLY = "local all = {} for n = 1, ARGV[1] do all[n] = n end return all"


def _mset(part: range) -> list[Command]:
    return [("MSET", *flat((member(n), n) for n in part))]


def _transaction(name: str, size: Size) -> list[Command]:
    return [("MULTI",), *[(name, member(n % 1000)) for n in range(size.of(TRANSACTION_COMMANDS))], ("EXEC",)]


def _library(size: Size) -> str:
    tables = "".join(f"all[{n}] = function(x) return x + {n} end\n" for n in range(size.of(20_000)))
    registration = "redis.register_function('last', function() return #all end)"
    return f"#!lua name=large\nlocal all = {{}}\n{tables}{registration}"


def _load_library(server: Server, size: Size) -> None:
    server.admin("FUNCTION", "LOAD", "REPLACE", _library(size))


KEYS = DataSet(
    "keys",
    lambda server, size: load(server, size.elements, _mset),
    [
        read("KEYS absent*"),
        read("KEYS *"),
        read("SCAN 0 COUNT 5000000"),
        read("MGET of every key", lambda size: [("MGET", *members(size.elements))]),
        read("EXISTS of every key", lambda size: [("EXISTS", *members(size.elements))]),
        read("WATCH of 100,000 keys", lambda size: [("WATCH", *members(size.of(WATCHED_KEYS)))]),
        read(
            "pipeline of a GET for every key", lambda size: [("GET", key) for key in members(size.elements)]
        ),
        write(
            "pipeline of a SET for every key",
            lambda size: [("SET", key, 1) for key in members(size.elements)],
        ),
        read("MULTI of 250,000 GETs", lambda size: _transaction("GET", size)),
        read(
            "MULTI of 250,000 TTLs, with WATCH", lambda size: [("WATCH", "other"), *_transaction("TTL", size)]
        ),
        read("MULTI with KEYS *", lambda _: [("MULTI",), ("KEYS", "*"), ("EXEC",)]),
        write("MULTI of 250,000 INCRs", lambda size: _transaction("INCR", size)),
        read("EVAL that computes", lambda size: [("EVAL", COMPUTE_LOOP, 0, size.of(30_000_000))]),
        read("EVAL that scans every key", lambda _: [("EVAL", SCAN_LOOP, 0)]),
        read("EVAL of 20,000 GETs", lambda size: [("EVAL", READ_LOOP, 0, size.of(20_000))]),
        read(
            "EVAL that returns 1,000,000 numbers", lambda size: [("EVAL", LONG_REPLY, 0, size.of(1_000_000))]
        ),
        write("EVAL of 20,000 SETs", lambda size: [("EVAL", WRITE_LOOP, 0, size.of(20_000))]),
        write("FUNCTION LOAD of 1 MB", lambda size: [("FUNCTION", "LOAD", "REPLACE", _library(size))]),
        read("FCALL last 0", before=_load_library),
        write("MSET of every key", lambda size: _mset(range(size.elements))),
        write("MSET of 1,050,000 keys", lambda size: _mset(range(size.of(ARGUMENTS // 2)))),
        write("FLUSHDB"),
    ],
)
