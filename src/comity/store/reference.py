"""The reference of commands in the documentation, made from the table.

Run as `python -m comity.store.reference > docs/reference/commands.md`.
"""

from __future__ import annotations

import sys

from comity.store.command import Command
from comity.store.lattices import meaning
from comity.store.table import TABLE

_GROUPS = {
    "string": "Strings",
    "hash": "Hashes",
    "list": "Lists",
    "set": "Sets",
    "sorted-set": "Sorted sets",
    "stream": "Streams",
    "bitmap": "Bitmaps",
    "hyperloglog": "HyperLogLogs",
    "geo": "Places",
    "generic": "Keys",
    "server": "Server",
    "transactions": "Transactions",
    "scripting": "Scripts",
    "pubsub": "Messages",
    "connection": "Connection",
    "comity": "comity's own",
}

_INTRODUCTION = """\
# Commands

Every node takes every command. Replies and errors are those of Redis 7.2, byte for byte, in RESP2 and RESP3.
There is one database, 0. This page is made from the command table
(`python -m comity.store.reference`).

*Way* says how a command is carried out: **log** (replicated before it is answered), **read** (at the level of
the connection, see `COMITY.CONSISTENCY`), **node** (answered by the node the client is connected to).
Commands whose answer depends on the time, such as `TTL`, go through the log, because the time that counts
is the one the leader stamps into it.

Differences from Redis:

- `KEYS`, `SCAN` and `RANDOMKEY` order keys by their own hash. A `SCAN` cursor is a place in that order: it
  never becomes invalid, on any node. `RANDOMKEY` takes the first key after a random place.
- Keys of one command may be in several keyspaces, or shards of one. `MGET`, `EXISTS`, `TOUCH`, `DEL` and
  `UNLINK` are then carried out by each of them for its own keys: each key is read or deleted as its keyspace
  promises, and the whole is not atomic. `-INDETERMINATE` says that it was done on some keys. What changes all
  of its keys or none (`MSET`, `RENAME`, `MULTI`, scripts) is [a transaction over several
  groups](../concepts/transactions.md), and takes longer; keys of one keyspace are in one shard where
  they have the same part in braces, as `{7}:a` and `{7}:b`. Writes of one pipeline go to all shards at once,
  and so do reads: those on one key are done in their order.
- `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` see the keys of all keyspaces, each at a moment of its own. A
  pattern whose part before the first colon is literal names a keyspace: `KEYS carts:*` and
  `SCAN 0 MATCH carts:*` ask that of `carts` alone, if there is such a keyspace (give every `SCAN` of one
  iteration the same pattern). A `SCAN` may miss keys whose keyspace gets another kind of replication
  meanwhile, and `DBSIZE` may count keys twice that have just gone into a new keyspace.
- `COMITY.RANGE orders:a orders:f` lists keys of the keyspace `orders` in the order of their bytes: those not
  below the first and below the second, which may be anything (`COMITY.RANGE orders: orders;` lists all).
  `REV` begins with the last. The keyspace has to be partitioned by range (`KEYSPACE ALTER orders PARTITION
  range`). The answer is a place to go on from, null at the end, and at most `LIMIT` keys (1,000 unless said
  otherwise); once 10,000 keys were looked at, or there is 1 MB of them, it ends sooner. Give that place
  instead of the first key next time, or with `REV` instead of the second. Keys are read at the level of the
  connection, as `GET` reads them; each shard is read at a moment of its own. Keys of `default` may be listed
  for a moment after they have gone into a new keyspace.
- In `paxos` and `quorum`, `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` merge the keys of enough replicas to
  include every acknowledged write, and reply `-CLUSTERDOWN` if too few answer. At the level `eventual` they
  use the replicas that answer within 100 ms. They may show a write that is still in progress. Until an
  upgrade to format 8 is finalized they show only the keys of the replica that is asked. In `gossip` they show
  what `GET` would find at that replica. In all three, `DBSIZE` is an estimate above 10,000 keys in a shard.
- In `paxos`, `quorum` and `gossip`, expired keys and hash fields are reclaimed in the background, starting
  two seconds after their deadline by the clocks of a majority of the replicas. `gossip` waits until every
  replica is reachable, and `quorum` keeps a tombstone for `tombstone_grace_ns`. Reclaiming needs format 8
  and pauses during a migration.
- `FLUSHALL` and `FLUSHDB` empty `default`, all its shards, and no other keyspace; in a transaction all
  commands without a key are about `default`, which must be one shard then. `KEYSPACE INFO name` counts
  the keys that the asked node holds (`keys`; beyond 2,000 an estimate where keys are replicated one by one,
  `keys_exact` false); `KEYSPACE DROP name DELETE` deletes them with their keyspace.
- A value has at most 100 MB, and a pattern 4,096 bytes.
- Where keys are replicated one by one a value has at most 16 MB (`gossip`: 4 MB), for it travels as a whole
  with every change, and a new key at most 4,096 bytes. An answer of more than 64 MB is not brought from the
  nodes that hold a keyspace to one that does not.
- `DBSIZE` counts keys that are expired but not yet reclaimed; they are invisible to everything else. A time
  to live that is over when it is set deletes the key at once.
- `INCRBYFLOAT` computes in 80-bit extended precision on every machine, which is what Redis does on x86-64.
- `WATCH` of a key that does not exist may abort a transaction that Redis would carry out: when another key
  whose hash falls in the same one of 1,024 buckets is deleted between `WATCH` and `EXEC`, or everything is.
- `COPY ... DB n` and `SELECT n` know database 0 only.
"""


_MERGED = """\
## Writes in `gossip` keyspaces

Every replica takes writes at any time, and what several have written at the same time is merged: to the same
value everywhere, whoever hears of what first. Each element of a hash, a set or a sorted set is merged by
itself.

| commands | meaning |
|---|---|
"""


def render() -> str:
    """The whole page, as Markdown."""
    parts = [_INTRODUCTION]
    for group, title in _GROUPS.items():
        entries = [entry for entry in TABLE.values() if entry.group == group]
        lines = [f"## {title}\n", "| command | way | since | complexity | |", "|---|---|---|---|---|"]
        for entry in entries:
            lines += [_row(each) for each in (entry.subcommands or (entry,))]
        parts.append("\n".join(lines) + "\n")
    return "\n".join([*parts, _merged()])


def _merged() -> str:
    """What writes mean where replicas are merged."""
    alike: dict[str, list[str]] = {}
    for entry in TABLE.values():
        if entry.first_key and "write" in entry.flags and not entry.subcommands:
            alike.setdefault(meaning(entry.name), []).append(f"`{entry.title}`")
    return _MERGED + "".join(f"| {' '.join(names)} | {text} |\n" for text, names in alike.items())


def _row(entry: Command) -> str:
    usage = f"{entry.title} {entry.syntax}".strip().replace("|", "\\|")
    summary = entry.summary + "."
    if entry.slow_on:
        summary += f" Slow when {entry.slow_on}."
    return f"| `{usage}` | {_way(entry)} | {entry.since} | {entry.complexity} | {summary} |"


def _way(entry: Command) -> str:
    if entry.name in (b"EXEC", b"CLIENT|ONCE") or "write" in entry.flags or "timed" in entry.flags:
        return "log"
    return "node" if "connection" in entry.flags else "read"


if __name__ == "__main__":
    sys.stdout.write(render())
