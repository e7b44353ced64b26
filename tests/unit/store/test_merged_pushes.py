"""Appending to a list in bulk, and merging RPUSH commands, leave the same state as single insertions."""

from __future__ import annotations

import random

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute_nested
from comity.store.machine.state_machine import StateMachine
from comity.store.scripts.effects import execute_as_of
from comity.store.scripts.merged_pushes import merge_pushes
from comity.store.values.node import Node
from comity.store.values.rows import Rows, ValueRows, pack_node
from comity.store.values.tree import Tree


def contents(rows, tree):
    nodes = {0: tree.root, **rows.dirty}
    packed = {
        number: node and (pack_node(node), node.size, node.entry_count) for number, node in nodes.items()
    }
    return packed, rows.dirty_bytes, tree.nodes.content_bytes


@pytest.mark.parametrize("inline_limit", [0, 8, 128])
def test_extend_builds_the_same_nodes_as_single_insertions(inline_limit):
    draw = random.Random(1)
    trees = [Tree(ValueRows(Rows(MemoryEngine(), b"", 1 << 20)), Node([], [], None, 0)) for _ in range(2)]
    bulk, single = trees
    for tree in trees:
        tree.nodes.rows.set_inline_limit(inline_limit)
    for sizes in [(1,), (0, 1, 400), (400,), (1, 9000)] * 5:
        values = [draw.randbytes(draw.choice(sizes)) for _ in range(draw.randrange(200))]
        bulk.extend(values)
        for value in values:
            single.insert(len(single), value)
        assert contents(bulk.nodes.rows, bulk) == contents(single.nodes.rows, single)


def test_merged_pushes_leave_the_same_list_and_memory_charge():
    run = [[b"rpush", b"l", b"%d" % number] for number in range(200)]
    commands = [*run, [b"LPOP", b"l"], *run, [b"RPUSH", b"other", b"x"], *run]
    assert len(list(merge_pushes(commands))) == 8
    merged, single = (StateMachine(1, MemoryEngine()).context for _ in range(2))
    execute_as_of(merged, commands, 0)
    for args in commands:
        execute_nested(single, args)
    states = [(contents(ctx.rows, ctx.cell(b"l")[0].trees[0]), ctx.weight) for ctx in (merged, single)]
    assert states[0] == states[1]
