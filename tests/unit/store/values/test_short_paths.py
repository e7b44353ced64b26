"""The short paths for single elements and for expiry have the same results as the general ones."""

import random
from copy import deepcopy
from itertools import combinations, product

import pytest

from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.state import expiry
from comity.store.values import balance
from comity.store.values import tree as trees
from comity.store.values.journal import Journal
from comity.store.values.node import Node
from comity.store.values.rows import Rows, ValueRows, engine_writes, pack_node
from comity.store.values.tree import Tree


def limit_leaves(monkeypatch) -> None:
    for module in (trees, balance):
        monkeypatch.setattr(module, "MAX_LEAF_BYTES", 300)


class Collection:
    """A set, a map and a sequence. While any journal exists, the trees take their general paths."""

    def __init__(self, inline_limit: int, is_general: bool) -> None:
        self.rows = Rows(MemoryEngine(), b"", 1 << 20)
        self.rows.set_inline_limit(inline_limit)
        if is_general:
            self.rows.journals[-1] = Journal(0, 0)
        self.nodes = ValueRows(self.rows)
        self.set, self.map, self.sequence = (
            Tree(self.nodes, Node([], [], None, 0), valued) for valued in (False, True, True)
        )

    def flush(self) -> None:
        self.rows.begin_flush()
        self.rows.engine.write(engine_writes(self.rows.family, self.rows.flushing, []))
        self.rows.end_flush()

    def state(self) -> tuple:
        nodes = [self.set.root, self.map.root, self.sequence.root, *filter(None, self.rows.dirty.values())]
        packed = [(pack_node(node), node.size, node.entry_count) for node in nodes]
        return packed, [*self.rows.dirty], self.nodes.content_bytes, self.rows.dirty_bytes


@pytest.mark.slow_after_first
@pytest.mark.parametrize("inline_limit", [0, 4, 32])
def test_single_element_edits_build_the_same_nodes_as_general_ones(inline_limit, monkeypatch):
    limit_leaves(monkeypatch)
    chooser = random.Random(inline_limit)
    short, general = Collection(inline_limit, is_general=False), Collection(inline_limit, is_general=True)
    keys: list[bytes] = []
    for step in range(1200):
        left = chooser.random() < 0.5
        if not keys or chooser.random() < (0.8 if step < 500 else 0.2):
            key = chooser.randbytes(chooser.choice([6, 6, 6, 120]))
            keys.append(key)
            for each in (short, general):
                each.set.add(key)
                each.map.put(key, key if left else 1.5)
                assert each.sequence.push(key, left) == len(keys)
        else:
            key = (min if left else max)(keys) if step % 2 else chooser.choice(keys)
            keys.remove(key)
            if step % 2:
                assert short.set.pop(left, lambda *_: None, None) == key
            else:
                short.set.drop(key)
            general.set.drop(key)
            for each in (short, general):
                each.map.drop(key)
            at = 0 if left else len(keys)
            assert short.sequence.pop(left, lambda *_: None, None) == general.sequence.at(at)[1]
            general.sequence.cut(at, at + 1)
        assert short.state() == general.state()
        if chooser.random() < 0.05:
            short.flush()
            general.flush()


@pytest.mark.parametrize("inline_limit", [0, 4, 32])
def test_moves_and_appends_build_the_same_nodes_as_general_edits(inline_limit, monkeypatch):
    limit_leaves(monkeypatch)
    chooser = random.Random(inline_limit)
    short, general = Collection(inline_limit, is_general=False), Collection(inline_limit, is_general=True)
    keys = [chooser.randbytes(chooser.choice([6, 6, 6, 120])) for _ in range(150)]
    for key in keys:
        short.set.add(key)
        general.set.add(key)
    for step in range(600):
        at = chooser.randrange(len(keys))
        # The keys drift upwards, so that leaves are emptied as well as split.
        old, keys[at] = keys[at], bytes([step // 3]) + chooser.randbytes(len(keys[at]) - 1)
        appended = (step if chooser.random() < 0.9 else chooser.randint(0, step)).to_bytes(4)
        for each in (short, general):
            each.set.move(old, keys[at])
            each.map.append(appended, old)
        assert short.state() == general.state()
        if chooser.random() < 0.05:
            short.flush()
            general.flush()
    assert short.set.span_keys() == sorted(keys)


@pytest.mark.parametrize("inline_limit", [0, 4, 32])
def test_putting_several_entries_builds_the_same_nodes_as_single_insertions(inline_limit, monkeypatch):
    limit_leaves(monkeypatch)
    chooser = random.Random(inline_limit)
    for _ in range(100):
        short, general = Collection(inline_limit, is_general=False), Collection(inline_limit, is_general=True)
        for _ in range(2):
            keys = [b"%d" % chooser.randrange(30) for _ in range(chooser.randint(1, 7))]
            values = [chooser.randbytes(chooser.choice([0, 5, 5, 140])) for _ in keys]
            added = [general.map.put(key, value) for key, value in zip(keys, values, strict=True)].count(None)
            assert len(short.map.put_all(keys, values)) == added
            assert short.state() == general.state()


@pytest.mark.parametrize("inline_limit", [0, 4, 16])
def test_extending_builds_the_same_nodes_as_single_pushes(inline_limit, monkeypatch):
    limit_leaves(monkeypatch)
    chooser = random.Random(inline_limit)
    short, general = Collection(inline_limit, is_general=False), Collection(inline_limit, is_general=True)
    for step in range(100):
        values = [chooser.randbytes(chooser.choice([0, 5, 5, 5, 140, 400])) for _ in range(15)]
        left = chooser.random() < 0.5
        short.sequence.extend(values, left=left)
        for value in values:
            general.sequence.push(value, left)
        assert short.state() == general.state()
        if chooser.random() < 0.2:
            for each in (short, general):
                each.flush()
                each.rows.restart(each.rows.engine)  # A leaf from the engine has its encoded size.
                each.rows.set_inline_limit(inline_limit if step < 50 else inline_limit // 2)


def test_cancelled_pop_leaves_the_counts_unchanged():
    def cancel(*_):
        raise ValueError("cancelled")

    collection = Collection(4, is_general=False)
    collection.sequence.extend([b"v"] * 100)
    before = deepcopy(collection.state())
    with pytest.raises(ValueError, match="cancelled"):
        collection.sequence.pop(True, cancel, None)
    assert collection.state() == before


def test_separator_is_the_shortest_prefix_of_the_right_key_above_the_left_one():
    keys = sorted({bytes(key) for length in range(4) for key in product([0, 1, 128, 255], repeat=length)})
    for left, right in combinations(keys, 2):
        prefixes = (right[:length] for length in range(len(right) + 1))
        assert balance.separator_key(left, right) == next(prefix for prefix in prefixes if prefix > left)


@pytest.mark.parametrize("seed", range(10))
def test_due_entries_are_taken_in_order_from_memory_flush_and_engine(seed, monkeypatch):
    monkeypatch.setattr(expiry, "READ_AHEAD_ENTRIES", 5)
    chooser, engine, prefix = random.Random(seed), MemoryEngine(), layout.generation_prefix(1, 2)
    family = layout.family_prefix(prefix, layout.FAMILY_EXPIRY)
    index = expiry.ExpiryIndex(engine, prefix)
    expected: set[tuple[int, bytes]] = set()
    flush_steps = 0
    for _ in range(2000):
        draw = chooser.random()
        if draw < 0.8:
            entry = chooser.randrange(1, 20), chooser.choice([b"", b"a", b"a\0", b"b"])
            (index.remove if entry in expected else index.add)(*entry)
            expected ^= {entry}
        elif draw < 0.9:
            now_ms, limit = chooser.randrange(22), chooser.randint(1, 9)
            due = sorted(entry for entry in expected if entry[0] <= now_ms)[:limit]
            taken = index.take_due(now_ms, limit)
            assert taken == due[: len(taken) or None]
            expected -= set(taken)
        elif (flush_steps := flush_steps + 1) % 3 == 1:
            index.begin_flush()
        elif flush_steps % 3 == 2:
            engine.write([(layout.expiry_key(family, *each), None) for each in index.flushing_removed])
            engine.write([(layout.expiry_key(family, *each), b"") for each in index.flushing_added])
        else:
            index.end_flush()
        assert index.count == len(expected)
        if chooser.random() < 0.2:
            assert index.first() == min(expected, default=None)
