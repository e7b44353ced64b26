"""Generate docs/reference/commands.md from the command table.

python -m tools.docs.command_reference
"""

import textwrap
from collections.abc import Iterable
from pathlib import Path

from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.crdt.commands import merge_rule
from comity.store.types.registry import TYPES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "commands.md"
_GROUPS = {
    **{group.name: group.title for each in TYPES for group in each.groups},
    "search": "Search",
    "generic": "Generic",
    "server": "Server management",
    "transactions": "Transactions",
    "scripting": "Scripting and functions",
    "pubsub": "Pub/Sub",
    "connection": "Connection management",
}

_EXTENSIONS = (
    "COMITY.LASTID",
    "COMITY.LEASE",
    "CLIENT ONCE",
    "CONFIG SETON",
    "CONFIG RESET",
    "CONFIG DESCRIBE",
    "CONFIG HISTORY",
    "CONFIG UNDO",
)
"""The commands that comity adds to the groups of Redis."""

_CHANGED = ("CLUSTER COUNTKEYSINSLOT", "CLUSTER GETKEYSINSLOT", "PSYNC", "REPLICAOF", "SAVE", "SYNC")
"""The commands whose summary adds to redis-differences.md, besides those that `_INERT` finds."""

_INERT = ("No effect", "Not supported")

_INTRODUCTION = """\
# Commands

Any node accepts any command. Replies and errors match those of Redis in RESP2 and RESP3, except as noted
under [Differences from Redis](#differences-from-redis), so the
[Redis documentation](https://redis.io/docs/latest/commands/) applies. This page names every supported
command, including those of Valkey 9 and Redis 8. `COMMAND DOCS name` returns its syntax and complexity.

Writes are replicated before the reply. `TTL` and similar reads get the leader's time from the log. Other
reads use the connection's [consistency level](../concepts/consistency.md). Some replication modes support
[fewer features](features.md).
"""

_DIFFERENCES = """\
## Differences from Redis

These add to the [general differences](redis-differences.md) and the
[exceptions to the guarantees](../concepts/guarantees.md#exceptions).

### Listing keys

- `KEYS`, `SCAN` and `RANDOMKEY` order keys by hash. A cursor is such a position, so it never expires and
  works on any node. After deletions, a page can be empty. `RANDOMKEY` starts at a random position.
- The cursors of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN` fit 14 digits, so they are exact as JavaScript and Lua
  numbers.
- `SCAN 0` without `COUNT` examines 128 keys, so it returns a small database in one call. `HSCAN`, `SSCAN` and
  `ZSCAN` return a collection of up to 512 elements and 80 kB in one call, whatever the `COUNT`.
- Such a collection is listed in Redis's order: by insertion, ascending for a set of integers, and by score in
  `ZSCAN`. `gossip` keyspaces have no order of insertion.
- A pattern that starts with a keyspace name and a colon, such as `carts:*`, queries only that keyspace. Use
  the same pattern for every `SCAN` of an iteration.
- If a keyspace changes its replication mode, a `SCAN` may start again, and so return keys twice.
- In `paxos` and `quorum` keyspaces, listings merge the keys of enough replicas to include every
  acknowledged write, and return `-CLUSTERDOWN` if too few replicas respond. They can show a write that is
  still in progress. At the level `eventual`, they use the replicas that respond within 100 ms.
- In `gossip` keyspaces, they show the keys that `GET` would find on that replica.
- In `paxos`, `quorum` and `gossip` keyspaces, `DBSIZE` walks all keys.
- `KEYSPACE INFO name` reports in `keys` how many keys the node stores. In leaderless keyspaces the count is
  an estimate above 500 keys, and `keys_exact` is then false. It is null while the writes that wait for an
  absent replica far outnumber the keys.

### Other differences

`INCRBYFLOAT` uses 80-bit extended precision on every platform, as Redis does on x86-64.
"""

_RANGE_SCANS = """\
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
    leaves = {each.title: each for entry in TABLE.values() for each in (entry.subcommands or (entry,))}
    own = [each for entry in TABLE.values() if entry.group == "comity" for each in _documented(entry)]
    own += [leaves[title] for title in _EXTENSIONS]
    changed = {*_CHANGED, *(title for title, each in leaves.items() if each.summary.startswith(_INERT))}
    return "\n".join(
        [
            _INTRODUCTION,
            "## Redis commands\n",
            *(_group(group, title) for group, title in _GROUPS.items()),
            "## comity extensions\n",
            _table("Description", ((f"{each.title} {each.syntax}".strip(), each.summary) for each in own)),
            _RANGE_SCANS,
            _DIFFERENCES,
            _table("In comity", ((title, leaves[title].summary) for title in sorted(changed))),
            _slow_section(leaves.values()),
            _gossip_section(),
        ]
    )


def _documented(entry: Command) -> list[Command]:
    """Return the command itself, or its subcommands other than HELP."""
    return [each for each in (entry.subcommands or (entry,)) if not each.title.endswith(" HELP")]


def _group(group: str, title: str) -> str:
    """Return a paragraph that names the commands of a group, with their subcommands in parentheses."""
    names = []
    for entry in sorted(TABLE.values(), key=lambda entry: entry.title):
        if entry.group == group and entry.title not in _EXTENSIONS:
            inner = [each.title.partition(" ")[2] for each in _documented(entry)]
            names.append(f"`{entry.title}`" + (f" ({_listed(inner)})" if entry.subcommands else ""))
    return _wrapped(f"**{title}:** {', '.join(names)}.")


def _slow_section(commands: Iterable[Command]) -> str:
    """Return the section that says when each command is slow."""
    alike: dict[str, list[str]] = {}
    for each in commands:
        if each.slow_on:
            alike.setdefault(each.slow_on, []).append(each.title)
    rows = "".join(f"| {_listed(names)} | {condition} |\n" for condition, names in alike.items())
    return f"## Slow commands\n\n| Commands | Slow when |\n|---|---|\n{rows}"


def _gossip_section() -> str:
    """Return the section that describes how each write merges in gossip keyspaces."""
    alike: dict[str, list[str]] = {}
    for entry in TABLE.values():
        if entry.first_key and "write" in entry.flags and not entry.subcommands:
            alike.setdefault(merge_rule(entry.name), []).append(entry.title)
    rows = "".join(
        f"| {_listed(names)} | {rule} |\n" for rule, names in alike.items() if not rule.startswith(_INERT)
    )
    others = "Other writes return an error that gives the reason and an alternative.\n"
    return f"{_GOSSIP_INTRODUCTION}{rows}\n{others}"


def _table(heading: str, rows: Iterable[tuple[str, str]]) -> str:
    escaped = ((usage.replace("|", "\\|"), summary) for usage, summary in rows)
    lines = "".join(f"| `{usage}` | {summary}. |\n" for usage, summary in escaped)
    return f"| Command | {heading} |\n|---|---|\n{lines}"


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False) + "\n"


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
