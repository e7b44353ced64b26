"""Merging XADD commands leaves the same state as executing them one by one."""

from __future__ import annotations

import random

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute_nested
from comity.store.machine.state_machine import StateMachine
from comity.store.scripts.effects import execute_as_of
from comity.store.values.rows import pack_node
from comity.store.values.tree import Tree

COMMON = [
    "XADD s * f {n}",
    "XADD s MAXLEN ~ 250 * f {n} g s",
    "HSET h {n} v",
    "LPUSH l {n}",
]
RARE = [
    "xadd other * f {n}",
    "XADD other * s s",
    "XADD s * odd",
    "XADD s * f v odd",
    "XADD s MAXLEN ~ 250 * odd",
    "XADD s MAXLEN ~ 0250 * f v",
    "XADD s MAXLEN ~ x * f v",
    "XADD s MAXLEN = 240 * f v",
    "XADD s NOMKSTREAM * f v",
    "XADD s 1-1 f v",
    "XADD",
    "XTRIM s MAXLEN 230",
    "COPY s copy REPLACE",
    "LPUSH s wrong-type",
]
DISRUPTIONS = [
    "XADD s MAXLEN ~ 0 * f v",
    "XADD s MAXLEN ~ 1 * f v",
    "XADD s 9000-18446744073709551610 f v",
    "XADD s 18446744073709551615-18446744073709551610 f v",
    "DEL s",
    "FLUSHDB",
]


def state(ctx):
    records = {key: (cell[0] and cell[0].record(), *cell[1:]) for key, cell in ctx.dirty.items()}
    nodes = {number: node and pack_node(node) for number, node in ctx.rows.dirty.items()}
    return records, nodes, ctx.weight, ctx.dirty_bytes, ctx.rows.dirty_bytes


@pytest.mark.parametrize("disruption", DISRUPTIONS)
def test_merged_appends_leave_the_same_records_and_memory_charge(disruption, monkeypatch):
    draw, merged_counts, append_all = random.Random(disruption), [], Tree.append_all

    def counting_append_all(tree, keys, values):
        merged_counts.append(len(keys))
        append_all(tree, keys, values)

    monkeypatch.setattr(Tree, "append_all", counting_append_all)
    merged, single = (StateMachine(1, MemoryEngine()).context for _ in range(2))
    for index in range(1, 9):
        lines = [draw.choice(RARE if draw.random() < 0.1 else COMMON).format(n=n) for n in range(300)]
        if index == 6:
            lines.insert(150, disruption)
        commands = [line.encode().split() for line in lines]
        for ctx in (merged, single):
            ctx.index, ctx.now_ms = index, 1000 + index // 2
        execute_as_of(merged, commands, merged.now_ms)
        for args in commands:
            execute_nested(single, args)
        assert state(merged) == state(single)
    assert sum(merged_counts) > 300
