"""Versioned values: merging, siblings, validation, timestamps and Merkle trees."""

import msgspec
import pytest
from tests.unit.protocols.quorum.cluster import MS, Cluster

from comity.protocols.quorum.merkle import Forest, MerkleTree
from comity.protocols.quorum.versions import (
    EMPTY_COPY,
    Copy,
    LastWriterWins,
    Resolver,
    Siblings,
    decode_copy,
    encode_copy,
)
from comity.replica import SeededRng


def some_copies(resolver: Resolver, seed: int, count: int) -> list[Copy]:
    """Return the versions that three replicas hold over a random sequence of writes and merges."""
    random = SeededRng(seed, "copies")
    held = dict.fromkeys((1, 2, 3), EMPTY_COPY)
    copies = []
    for stamp in range(1, count):
        node = random.pick((1, 2, 3))
        if random.chance(0.6):
            held[node] = resolver.write(
                held[node], node, stamp, b"%d" % stamp if random.chance(0.8) else None
            )
        else:
            held[node] = resolver.merge(held[node], held[random.pick((1, 2, 3))])
        copies.append(held[node])
    return copies


@pytest.mark.slow_after_first
@pytest.mark.parametrize("resolver", [LastWriterWins(), Siblings(16)], ids=["last-writer-wins", "siblings"])
def test_merging_is_commutative_associative_and_idempotent(resolver: Resolver) -> None:
    for seed in range(5):
        copies = some_copies(resolver, seed, 14)
        for a in copies:
            assert resolver.merge(a, a) == a
            for b in copies:
                assert resolver.merge(a, b) == resolver.merge(b, a)
                assert resolver.merge(a, b).tag == max(a.tag, b.tag)
                for c in copies[::3]:
                    assert resolver.merge(resolver.merge(a, b), c) == resolver.merge(a, resolver.merge(b, c))


def test_trimmed_siblings_converge_in_any_merge_order() -> None:
    random = SeededRng(3, "orders")
    for seed in range(20):
        siblings = Siblings(2)
        copies = some_copies(siblings, seed, 14)
        replicas = [EMPTY_COPY] * 3
        for _ in range(3):
            for copy in random.shuffled(copies):
                place = random.below(3)
                replicas[place] = siblings.merge(replicas[place], copy)
        for _ in range(2):
            for place in range(3):
                for other in replicas:
                    replicas[place] = siblings.merge(replicas[place], other)
        assert replicas[0] == replicas[1] == replicas[2]
        assert len(replicas[0].values) <= 2


def test_write_supersedes_only_versions_it_has_seen() -> None:
    siblings = Siblings(16)
    first = siblings.write(EMPTY_COPY, 1, 10, b"a")
    second = siblings.write(EMPTY_COPY, 2, 20, b"b")
    both = siblings.merge(first, second)
    assert both.values == (b"b", b"a")
    assert both.value == b"b"
    after_both = siblings.write(both, 3, 30, b"c")
    assert siblings.merge(both, after_both).values == (b"c",)
    after_first = siblings.write(first, 1, 25, b"d")
    assert siblings.merge(both, after_first).values == (b"d", b"b")


def test_oldest_siblings_are_trimmed_and_do_not_return() -> None:
    siblings = Siblings(2)
    copy = EMPTY_COPY
    written = [siblings.write(EMPTY_COPY, node, node * 10, b"%d" % node) for node in (1, 2, 3)]
    for one in written:
        copy = siblings.merge(copy, one)
    assert copy.values == (b"3", b"2")
    assert siblings.merge(copy, written[0]).values == (b"3", b"2")
    assert siblings.dropped_sibling_count == 1


def test_tombstone_hides_older_values() -> None:
    lww = LastWriterWins()
    value, removal = lww.write(EMPTY_COPY, 1, 5, b"a"), lww.write(EMPTY_COPY, 1, 6, None)
    assert lww.merge(value, removal).value is None
    assert removal.removed
    assert not value.removed


@pytest.mark.parametrize(
    "entries",
    [
        ((1, 0, (b"a",)),),
        ((1, (1 << 62) + 1, (b"a",)),),
        ((0, 5, (b"a",)),),
        ((2, 5, (b"a",)), (1, 6, ())),
        ((1, 5, (b"a", b"b")),),
    ],
)
def test_invalid_copies_fail_to_decode(entries: tuple[tuple[int, int, tuple[bytes, ...]], ...]) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_copy(encode_copy(Copy(entries)))


def test_timestamps_increase_across_restarts_and_clock_jumps() -> None:
    cluster = Cluster(1)
    node = cluster.nodes[1]
    ceiling = node.core.timestamps.ceiling
    given = [node.core.timestamps.next() for _ in range(3)]
    node.clock_ms -= 500_000
    given += [node.core.timestamps.next(), node.core.timestamps.next(after=given[-1] + 77)]
    assert node.core.timestamps.ceiling == ceiling, "one ceiling covers a second of timestamps"
    cluster.run(10 * MS)
    cluster.crash(1)
    cluster.restart(1)
    given += [node.core.timestamps.next() for _ in range(3)]
    assert given == sorted(set(given))


def test_merkle_tree_is_independent_of_update_order() -> None:
    random = SeededRng(1, "tree")
    keys = [(random.word(), random.word()) for _ in range(300)]
    one, other = MerkleTree(6), MerkleTree(6)
    for position, digest in keys:
        one.toggle(position, digest)
    for position, digest in random.shuffled(keys):
        other.toggle(position, 99)
        other.toggle(position, digest)
        other.toggle(position, 99)
    assert one.nodes == other.nodes
    for position, digest in keys:
        one.toggle(position, digest)
    assert one.nodes == {}


def test_merkle_descent_finds_differing_leaf() -> None:
    forest = Forest(8)
    forest.toggle((1, 2), 5 << 56, 1)
    forest.toggle((1, 3), 6 << 56, 2)
    assert forest.hashes(2, [1]) == [1]
    assert forest.hashes(3, [1]) == [2]
    leaves = [leaf for top in forest.descendants(1, 4) for leaf in forest.descendants(top, 4)]
    assert [leaf for leaf in leaves if forest.hashes(2, [leaf])[0]] == [256 + 5]
    assert forest.hash_range_of(256 + 5) == (5 << 56, (6 << 56) - 1)
    assert forest.is_leaf(256)
    assert not forest.is_leaf(255)
