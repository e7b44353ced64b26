"""Reads keys with all their B-tree nodes, for a migration out of an external backend."""

from typing import NamedTuple, cast

from comity.node.groups.external.layout import nodes_of
from comity.protocols.engine.contract import (
    ABSENT,
    ANSWER_BYTES,
    Abilities,
    Engine,
    Row,
    Space,
    TransactionalEngine,
)
from comity.protocols.engine.execution import Snapshot
from comity.store.leaderless.registers import collection_id


class Page(NamedTuple):
    """Rows of a backend, and a snapshot that also has the nodes of their collections."""

    rows: list[Row]
    snapshot: Snapshot
    abilities: Abilities


def with_nodes(engine: Engine, space: Space, rows: list[Row]) -> Page:
    """Add the nodes to the first of `rows`, until they exceed `ANSWER_BYTES`. This call blocks.

    Each divided key is read again with its nodes, so that both are of one moment.
    """
    page, size = Page([], Snapshot(), engine.abilities), 0
    for first in rows:
        row, number = first, 0
        while collection_id(row.value) not in (0, number):
            number = collection_id(row.value)
            found = cast("TransactionalEngine", engine).snapshot(space, [row.place], [nodes_of(number)])
            size += sum([len(each.value or b"") for each in found])
            page.snapshot.rows.update({each.place: each for each in found})
            row = next((each for each in found if each.place == first.place), Row(first.place, None, ABSENT))
        page.rows.append(row)
        page.snapshot.rows[row.place] = row
        if size > ANSWER_BYTES:
            break
    return page
