"""Generates the command reference page from the command table.

Run as `python -m comity.store.reference > docs/reference/commands.md`.
"""

from __future__ import annotations

import sys

from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.crdt import merge_rule

_GROUPS = {
    "string": "Strings",
    "hash": "Hashes",
    "list": "Lists",
    "set": "Sets",
    "sorted-set": "Sorted sets",
    "stream": "Streams",
    "bitmap": "Bitmaps",
    "hyperloglog": "HyperLogLog",
    "geo": "Geospatial indexes",
    "generic": "Generic",
    "server": "Server management",
    "transactions": "Transactions",
    "scripting": "Scripting and functions",
    "pubsub": "Pub/Sub",
    "connection": "Connection management",
    "comity": "comity extensions",
}

_INTRODUCTION = """\
# Commands

This page lists every command that comity supports. Any node accepts any command. Replies and errors match
those of Redis in RESP2 and RESP3, except as noted under [Differences from Redis](#differences-from-redis).
The command set is that of Redis 7.2, plus the hash field expiration commands of Redis 7.4.

The page is generated from the command table by `python -m comity.store.reference`. *Since* is the Redis
version that introduced the command; comity's own commands report 7.0.0. *Path* shows how a command runs:

| Path | Meaning |
|---|---|
| log | Replicated before the reply. This includes `TTL` and similar reads, which use the leader's time |
| read | Read at the connection's consistency level; see `COMITY.CONSISTENCY` |
| script | Executed on one replica. The log validates its reads and replicates its writes before the reply |
| node | Handled by the node that the client is connected to |
"""

_DIFFERENCES = """\
## Differences from Redis

### Multi-key commands

The keys of one command can be in different keyspaces or shards. Keys of one keyspace that have the same hash
tag, such as `{7}:a` and `{7}:b`, are in the same shard when the keyspace is partitioned by hash.

- `MGET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK` run separately on each shard, so they are not atomic across
  shards. `-INDETERMINATE` means that the command was executed on some of the keys.
- Commands that must be atomic (`MSET`, `RENAME`, `MULTI`, scripts) run as a slower
  [cross-shard transaction](../concepts/transactions.md).
- The commands of a pipeline go to all shards in parallel. Commands on the same key keep their order.

### Listing keys

- `KEYS`, `SCAN` and `RANDOMKEY` order keys by hash. A `SCAN` cursor is a position in that order, so it never
  expires and works on any node. `RANDOMKEY` returns the first key after a random position.
- The cursors of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN` are below 2^46, so they are exact as JavaScript and Lua
  numbers. During a rolling upgrade from format 8 or earlier, they have 64 bits until it is finalized.
- `SCAN 0` without `COUNT` examines 128 keys, so it returns a small database in one call. `HSCAN`, `SSCAN` and
  `ZSCAN` return a collection of up to 512 elements and 80 kB in one call, whatever the `COUNT`.
- `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` cover all keyspaces, but not as one snapshot.
- A pattern that starts with a keyspace name and a colon, such as `carts:*`, queries only that keyspace. Use
  the same pattern for every `SCAN` of an iteration.
- `SCAN` can miss keys while their keyspace changes its replication mode. `DBSIZE` can count keys twice just
  after they migrate to a new keyspace.
- In `paxos` and `quorum` keyspaces, these commands merge the keys of enough replicas to include every
  acknowledged write, and return `-CLUSTERDOWN` if too few replicas respond. They can show a write that is
  still in progress. At the level `eventual`, they use the replicas that respond within 100 ms. Before cluster
  format version 8, they show only the keys of the replica that receives the command.
- In `gossip` keyspaces, they show the keys that `GET` would find on that replica.
- In `paxos`, `quorum` and `gossip` keyspaces, `DBSIZE` is an estimate above 10,000 keys in a shard.
- `KEYSPACE INFO name` reports in `keys` how many keys the node stores. In leaderless keyspaces the count is
  an estimate above 2,000 keys, and `keys_exact` is then false.

### Range scans

`COMITY.RANGE` lists keys in byte order, from the first argument (inclusive) to the second (exclusive). The
keyspace must be partitioned by range.

```
KEYSPACE ALTER orders PARTITION range
COMITY.RANGE orders:a orders:f
COMITY.RANGE orders: orders; LIMIT 100 REV
```

The upper bound can be any string: the last example covers the whole keyspace, in reverse order.

The reply is a cursor and up to `LIMIT` keys (1,000 by default). A call returns fewer keys after it has
scanned 10,000 keys or collected 1 MB. To continue, pass the cursor as the lower bound, or with `REV` as the
upper bound. The cursor is null at the end.

Keys are read at the connection's consistency level, and the shards are not read as one snapshot. A range in
`default` can briefly include keys that have migrated to a new keyspace.

### Expiration and deletion

- `DBSIZE` counts expired keys until they are reclaimed. No other command sees them. Setting an expiration
  time in the past deletes the key immediately.
- In `paxos`, `quorum` and `gossip` keyspaces, expired keys and hash fields are reclaimed in the background,
  starting two seconds after they expire by the clocks of a majority of the replicas. `gossip` waits until
  every replica is reachable, and `quorum` keeps a tombstone for `tombstone_grace_ns`. Reclaiming needs
  cluster format version 8 and pauses during a migration.
- `FLUSHDB` spares named keyspaces, and so does `FLUSHALL` unless `flushall-keyspaces` is `yes`.

### Size limits

| Item | Limit |
|---|---|
| Value | 100 MB [by default](limits.md) |
| Value in a `paxos` or `quorum` keyspace, where each write replicates the whole value | 16 MB |
| Value in a `gossip` keyspace | 4 MB |
| New key in a leaderless keyspace | 4,096 bytes |
| Pattern | 4,096 bytes |
| Reply proxied through a node that has no replica of the keyspace | 128 MB |

### Other differences

- `SAVE` and `BGSAVE` write a file only if the node has an `export_dir`, and `BGREWRITEAOF` never does. See
  [Exporting data](../operating/exporting-data.md).
- In a transaction, commands without keys apply to `default`, which must then have only one shard.
- `WATCH` on a missing key can abort a transaction that Redis would execute. This happens if, before `EXEC`,
  a client flushes the keyspace or deletes another key in the same one of 1,024 hash buckets.
- `INCRBYFLOAT` uses 80-bit extended precision on every platform, as Redis does on x86-64.
"""

_GOSSIP_INTRODUCTION = """\
## Writes in `gossip` keyspaces

Every replica of a `gossip` keyspace accepts writes. Replicas merge concurrent writes and converge on the same
value, in whatever order the writes arrive. Each element of a hash, set or sorted set is merged separately.

| Commands | Behavior |
|---|---|
"""


def render() -> str:
    """Return the whole page as Markdown."""
    parts = [_INTRODUCTION]
    for group, title in _GROUPS.items():
        entries = [entry for entry in TABLE.values() if entry.group == group]
        lines = [
            f"## {title}\n",
            "| Command | Path | Since | Complexity | Description |",
            "|---|---|---|---|---|",
        ]
        for entry in entries:
            lines += [_row(each) for each in (entry.subcommands or (entry,))]
        parts.append("\n".join(lines) + "\n")
    return "\n".join([*parts, _DIFFERENCES, _gossip_section()])


def _gossip_section() -> str:
    """Return the section that describes how each write merges in gossip keyspaces."""
    alike: dict[str, list[str]] = {}
    for entry in TABLE.values():
        if entry.first_key and "write" in entry.flags and not entry.subcommands:
            alike.setdefault(merge_rule(entry.name), []).append(f"`{entry.title}`")
    return _GOSSIP_INTRODUCTION + "".join(
        f"| {' '.join(names)} | {text} |\n" for text, names in alike.items()
    )


def _row(entry: Command) -> str:
    usage = f"{entry.title} {entry.syntax}".strip().replace("|", "\\|")
    summary = entry.summary + "."
    if entry.slow_on:
        summary += f" Slow when {entry.slow_on}."
    return f"| `{usage}` | {_execution_path(entry)} | {entry.since} | {entry.complexity} | {summary} |"


def _execution_path(entry: Command) -> str:
    if "script" in entry.flags:
        return "script"
    if entry.name in (b"EXEC", b"CLIENT|ONCE") or "write" in entry.flags or "timed" in entry.flags:
        return "log"
    return "node" if "connection" in entry.flags else "read"


if __name__ == "__main__":
    sys.stdout.write(render())
