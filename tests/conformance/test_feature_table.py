"""The feature table of the docs is generated from the conformance tables; `pytest --rewrite` updates it."""

from pathlib import Path

from tests.conformance.tables import FEATURES, MODES, REJECTED, REPORTED, WORKS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "features.md"

INTRODUCTION = f"""\
# Features by replication mode

A keyspace is a key prefix with its own replication mode. This table shows which features each mode supports.

- **{WORKS}**: the feature works. Some modes support only part of a data type's commands: `KEYSPACE EXPLAIN` \
lists them.
- **{REJECTED}**: the commands or settings return an error that gives the reason.
- **{REPORTED}**: a backup leaves out the keys of an external backend (`engine`), which `KEYSPACE EXPLAIN` \
states.
"""

NOTES = """\
- In `engine`, scripts, transactions and `CLIENT ONCE` need a driver with transactions, such as those for \
PostgreSQL and etcd, and their keys must be in one shard.
- Keyspace notifications have [limitations](../developing/pubsub.md#limitations).
- The `volatile-*` eviction policies are supported in the same modes as `noeviction`. See \
[how the limit applies](../developing/caching.md).

The table also holds for numbered databases. The tests in `tests/conformance/` check each cell.
This page is generated from `tests/conformance/tables.py` by \
`pytest tests/conformance/test_feature_table.py --rewrite`.
"""


def page():
    rows = [["Feature", *(f"`{mode}`" for mode in MODES)], ["---"] * (1 + len(MODES))]
    alike = {}
    for feature in FEATURES.values():
        alike.setdefault(tuple(map(feature.outcome, MODES)), []).append(feature.title)
    rows += [["; ".join(titles), *outcomes] for outcomes, titles in alike.items()]
    parts = [INTRODUCTION, "".join(f"| {' | '.join(row)} |\n" for row in rows), NOTES]
    return "\n".join(parts)


def test_the_feature_table_in_the_docs_is_current(rewrite):
    if rewrite:
        PAGE.write_text(page())
    assert PAGE.read_text() == page(), "run: pytest tests/conformance/test_feature_table.py --rewrite"
