"""The feature table of the docs is generated from the conformance tables; `pytest --rewrite` updates it."""

from __future__ import annotations

from pathlib import Path

from tests.conformance.tables import FEATURES, MODES, REJECTED, REPORTED, WORKS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "features.md"

INTRODUCTION = f"""\
# Features by replication mode

A keyspace is a key prefix with its own replication mode. This table shows which features each mode supports.

- **{WORKS}**: the feature works. Some modes support only part of a data type's commands: `KEYSPACE EXPLAIN` \
lists them.
- **{REJECTED}**: the commands return an error that gives the reason.
- **{REPORTED}**: the setting is accepted and does nothing. `KEYSPACE EXPLAIN`, `comity doctor` and the alert
  [`setting-ineffective`](alerts.md#setting-ineffective) report it. A backup leaves out the keys of an \
external backend (`engine`), which `KEYSPACE EXPLAIN` states.
"""

NOTES = """\
- In `engine`, scripts, transactions and `CLIENT ONCE` need a driver with transactions, such as those for \
PostgreSQL and etcd, and their keys must be in one shard.
- Keyspace notifications have [limitations](../developing/pubsub.md#limitations).
- The `volatile-*` eviction policies are supported in the same modes as `noeviction`. See \
[how the limit applies](../developing/caching.md).

## How the table is tested

The conformance suite checks each cell on an in-memory cluster, with one shard and with two, \
in these states: newly created, after `KEYSPACE ALTER` from each other mode, \
after a change of the shard count, after a \
restart of all nodes, at a node that was down, at a node that has just joined, \
and at a node without a replica.
`engine` and `byzantine` keyspaces are checked with one shard, \
and `KEYSPACE ALTER` does not apply to `byzantine`.
The table also holds for a numbered database, which the full suite checks in every mode but `byzantine`.

```console
$ pytest tests/conformance -m "not soak"    # every pair of feature, mode, shard count and state
$ pytest tests/conformance -m soak          # every combination
```

This page is generated from `tests/conformance/tables.py` by \
`pytest tests/conformance/test_feature_table.py --rewrite`.
"""


def page():
    rows = [["Feature", *(f"`{mode}`" for mode in MODES)], ["---"] * (1 + len(MODES))]
    rows += [[feature.title, *map(feature.outcome, MODES)] for feature in FEATURES.values()]
    parts = [INTRODUCTION, "".join(f"| {' | '.join(row)} |\n" for row in rows), NOTES]
    return "\n".join(parts)


def test_the_feature_table_in_the_docs_is_current(rewrite):
    if rewrite:
        PAGE.write_text(page())
    assert PAGE.read_text() == page(), "run: pytest tests/conformance/test_feature_table.py --rewrite"
