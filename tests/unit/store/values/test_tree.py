"""B-trees match dict and list models across flushes, and leak no rows."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from comity.store.engines.memory import MemoryEngine
from comity.store.values import balance
from comity.store.values import tree as trees
from comity.store.values.balance import separator_key
from comity.store.values.node import Node, size_of
from comity.store.values.rows import ROW_BITS, Rows, ValueRows, engine_writes
from comity.store.values.tree import Tree

keys = st.binary(min_size=1, max_size=3)
values = st.sampled_from([b"", b"v", b"x" * 30, b"x" * 300])
places = st.integers(0, 60)


@pytest.fixture(autouse=True, scope="module")
def _small_nodes():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trees, "MAX_LEAF_BYTES", 200)
        patch.setattr(balance, "MAX_LEAF_BYTES", 200)
        yield


class Trees(RuleBasedStateMachine):
    """A map, a set and a sequence that share one storage engine."""

    def __init__(self) -> None:
        super().__init__()
        self.engine = MemoryEngine()
        self.rows = Rows(self.engine, b"", 4000)
        self.rows.set_inline_limit(8)
        self.rows.last_collection_id = 1 << 60  # Use large IDs, as late in a long log.
        held = ValueRows(self.rows)
        self.map = Tree(held, Node([], [], None, 0))
        self.set = Tree(held, Node([], [], None, 0), valued=False)
        self.sequence = Tree(held, Node([], [], None, 0))
        self.pairs: dict[bytes, bytes] = {}
        self.listed: list[bytes] = []
        self.flushing = False

    @rule(key=keys, value=values)
    def put(self, key: bytes, value: bytes) -> None:
        new = key not in self.pairs
        assert self.map.put(key, value) == self.pairs.get(key)
        assert self.set.put(key) == (None if new else True)
        self.pairs[key] = value

    @rule(key=keys)
    def remove(self, key: bytes) -> None:
        present = self.pairs.pop(key, None) is not None
        assert self.map.remove(key) == present
        assert self.set.remove(key) == present

    @rule(count=places, start=places)
    def cut(self, start: int, count: int) -> None:
        ordered = sorted(self.pairs)
        for key in ordered[start : start + count]:
            del self.pairs[key]
        for tree in (self.map, self.set):
            tree.cut(min(start, len(ordered)), min(start + count, len(ordered)))

    @rule(place=places, value=values, times=st.integers(1, 20))
    def insert(self, place: int, value: bytes, times: int) -> None:
        place = min(place, len(self.listed))
        for _ in range(times):
            self.listed.insert(place, value)
            self.sequence.insert(place, value)

    @rule(place=places, value=values)
    def replace(self, place: int, value: bytes) -> None:
        if place < len(self.listed):
            self.listed[place] = value
            self.sequence.set(place, value)

    @rule(start=places, count=places)
    def cut_sequence(self, start: int, count: int) -> None:
        stop = min(start + count, len(self.listed))
        self.sequence.cut(min(start, stop), stop)
        del self.listed[start:stop]

    @rule(batch=st.sets(keys, min_size=1, max_size=80), value=values)
    def put_sorted(self, batch: set[bytes], value: bytes) -> None:
        ordered, old = sorted(batch), {key: self.pairs[key] for key in batch & self.pairs.keys()}
        assert old.items() <= self.map.lookup(ordered).items() <= self.pairs.items()
        assert self.set.lookup(ordered).keys() & batch == old.keys()
        assert self.map.put_sorted(ordered, [value] * len(batch)) == old
        assert self.set.put_sorted(ordered, []).keys() == old.keys()
        self.pairs |= dict.fromkeys(batch, value)

    @rule(start=places, count=st.integers(0, 200), step=st.integers(1, 3))
    def remove_many(self, start: int, count: int, step: int) -> None:
        gone = sorted(self.pairs)[start : start + count : step]
        self.map.remove_all([*gone, b"\xff" * 4])
        positions = range(len(self.pairs))[start : start + count : step]
        assert [key for key, _ in self.set.entries_at(positions)] == gone
        self.set.remove_at(positions)
        for key in gone:
            del self.pairs[key]
        self.sequence.remove_at(range(len(self.listed))[start : start + count : step])
        del self.listed[start : start + count : step]

    @rule()
    def flush(self) -> None:
        """Alternately begin and complete a flush, so that other rules run while one is pending."""
        if self.flushing:
            self.flushing_rows_are_unchanged()
            self.engine.write(engine_writes(self.rows.family, self.rows.flushing, []))
            self.rows.end_flush()
        else:
            self.rows.begin_flush()
            self.written = dict(engine_writes(self.rows.family, self.rows.flushing, []))
        self.flushing = not self.flushing

    @rule()
    def flushing_rows_are_unchanged(self) -> None:
        if self.flushing:
            assert dict(engine_writes(self.rows.family, self.rows.flushing, [])) == self.written

    @invariant()
    def matches_model(self) -> None:
        ordered = sorted(self.pairs)
        assert self.map.span_keys() == self.set.span_keys() == ordered
        assert self.map.span_values() == [self.pairs[key] for key in ordered]
        assert self.sequence.span_values() == self.listed
        held = [*ordered, *ordered, *self.pairs.values(), *self.listed]
        assert self.map.nodes.content_bytes == sum(map(len, held))
        assert (len(self.map), len(self.sequence)) == (len(ordered), len(self.listed))
        for rank in (0, len(ordered) // 2, len(ordered) - 1):
            if ordered:
                key = ordered[rank]
                assert self.map.at(rank) == (key, self.pairs[key])
                assert self.map.rank(key) == rank
                assert self.map.get(key) == self.pairs[key]
                assert key in self.set

    @invariant()
    def no_row_is_left_behind(self) -> None:
        found = {
            number for tree in (self.map, self.set, self.sequence) for number in reached(tree, tree.root)
        }
        above = {**self.rows.flushing, **self.rows.dirty}
        below = {int.from_bytes(key[-12:], "big") for key, _ in self.engine.scan(b"", b"\xff" * 20)}
        assert {number for number in below | above.keys() if above.get(number, True)} == found
        assert all(number >> ROW_BITS == self.map.nodes.collection_id for number in found)


def reached(tree: Tree, node: Node) -> list[int]:
    """Return the IDs of the rows below `node`, checking its sizes and counts."""
    assert node.size >= size_of(node.keys) + size_of(node.values)
    if node.counts is None:
        assert node is tree.root or node.own_entry_count
        return []
    assert not node.keys or node.keys[0] == b""
    children = [tree.nodes.rows.load(number) for number in node.values]
    assert node.counts == [child.entry_count for child in children]
    return [*node.values, *(number for child in children for number in reached(tree, child))]


TestTrees = pytest.mark.slow(Trees.TestCase)
TestTrees.settings = settings(max_examples=150, stateful_step_count=40)


@pytest.mark.parametrize(
    ("left", "right", "shortest"), [(b"a", b"b", b"b"), (b"a", b"abc", b"ab"), (b"ab", b"ac", b"ac")]
)
def test_separator_is_shortest_key_between_neighbours(left: bytes, right: bytes, shortest: bytes) -> None:
    assert separator_key(left, right) == shortest


def test_appending_keeps_leaves_full() -> None:
    rows = Rows(MemoryEngine(), b"", 1 << 20)
    rows.set_inline_limit(8)
    tree = Tree(ValueRows(rows), Node([], [], None, 0))
    for number in range(1000):
        tree.insert(len(tree), b"%d" % number)
    nodes = [node for node in rows.dirty.values() if node is not None and node.counts is None]
    assert len(nodes) <= 1000 // 3 + 2


def test_leaf_read_from_disk_has_the_size_that_it_had_in_memory() -> None:
    engine = MemoryEngine()
    rows, leaf = Rows(engine, b"", 1 << 20), Node([b"a", b"b"], [b"1", b"22"], None, 0)
    engine.write(list(engine_writes(rows.family, {1 << ROW_BITS | 1: leaf}, [])), ())
    assert rows.load(1 << ROW_BITS | 1).size == leaf.size
