"""Dotted version vectors, compared with a reference that stores each version's full causal history."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.clocks import Dot, DottedVersion, VectorClock, VersionSet, context_of, sync, update

REPLICAS = 3
CLIENTS = 3

History = frozenset[int]
Reference = frozenset[tuple[int, History]]
"""The versions at one replica, as pairs of a unique write ID and the IDs in that write's causal past."""


def reference_context(stored: Reference) -> History:
    return frozenset(write for write, _ in stored) | frozenset(known for _, past in stored for known in past)


def reference_sync(a: Reference, b: Reference) -> Reference:
    both = a | b
    return frozenset((w, past) for w, past in both if not any(w in other for _, other in both))


steps = st.lists(
    st.one_of(
        st.tuples(st.just("read"), st.integers(0, CLIENTS - 1), st.integers(1, REPLICAS)),
        st.tuples(st.just("write"), st.integers(0, CLIENTS - 1), st.integers(1, REPLICAS)),
        st.tuples(st.just("sync"), st.integers(1, REPLICAS), st.integers(1, REPLICAS)),
    ),
    max_size=30,
)


class Cluster:
    """Replicas that run each step on version sets, on lists of dotted versions and on the reference."""

    def __init__(self) -> None:
        self.sets = {node: VersionSet[int]() for node in range(1, REPLICAS + 1)}
        self.lists: dict[int, tuple[DottedVersion, ...]] = dict.fromkeys(self.sets, ())
        self.references: dict[int, Reference] = {node: frozenset() for node in self.sets}
        self.set_contexts = [VectorClock()] * CLIENTS
        self.list_contexts = [VectorClock()] * CLIENTS
        self.reference_contexts: list[History] = [frozenset()] * CLIENTS
        self.number_of: dict[Dot, int] = {}
        self.writes = 0

    def run(self, step: tuple[str, int, int]) -> None:
        kind, first, second = step
        if kind == "read":
            self.set_contexts[first] = self.sets[second].context()
            self.list_contexts[first] = context_of(self.lists[second])
            self.reference_contexts[first] = reference_context(self.references[second])
        elif kind == "write":
            self.writes += 1
            self.sets[second] = self.sets[second].update(self.set_contexts[first], second, self.writes)
            version = update(self.list_contexts[first], self.lists[second], second)
            self.number_of[version.dot] = self.writes
            self.lists[second] = sync(self.lists[second], [version])
            new = frozenset({(self.writes, self.reference_contexts[first])})
            self.references[second] = reference_sync(self.references[second], new)
        else:
            merged = self.sets[first].sync(self.sets[second])
            assert merged == self.sets[second].sync(self.sets[first])
            self.sets[first] = merged
            self.lists[first] = sync(self.lists[first], self.lists[second])
            self.references[first] = reference_sync(self.references[first], self.references[second])


@pytest.mark.slow
@given(steps)
@settings(max_examples=300)
def test_siblings_match_full_causal_histories(script: list[tuple[str, int, int]]) -> None:
    cluster = Cluster()
    for step in script:
        cluster.run(step)
        for node, reference in cluster.references.items():
            expected = sorted(write for write, _ in reference)
            assert sorted(cluster.sets[node].values()) == expected
            assert sorted(cluster.number_of[version.dot] for version in cluster.lists[node]) == expected
            assert {(dot, value) for dot, value in cluster.sets[node].siblings()} == {
                (version.dot, cluster.number_of[version.dot]) for version in cluster.lists[node]
            }
            assert cluster.sets[node].context() == context_of(cluster.lists[node])


@pytest.mark.slow
@given(steps)
def test_precedes_is_membership_in_the_causal_history(script: list[tuple[str, int, int]]) -> None:
    cluster = Cluster()
    versions: dict[int, DottedVersion] = {}
    pasts: dict[int, History] = {}
    for step in script:
        cluster.run(step)
        versions |= {cluster.number_of[v.dot]: v for stored in cluster.lists.values() for v in stored}
        pasts |= {write: past for reference in cluster.references.values() for write, past in reference}
    for a, first in versions.items():
        for b, second in versions.items():
            assert first.precedes(second) == (a in pasts[b])


@pytest.mark.slow
@given(steps)
def test_sync_is_a_join(script: list[tuple[str, int, int]]) -> None:
    cluster = Cluster()
    for step in script:
        cluster.run(step)
    a, b, c = cluster.sets.values()
    assert a.sync(a) == a
    assert a.sync(b).sync(c) == a.sync(b.sync(c))


def test_two_clients_writing_blindly_through_one_replica_are_concurrent() -> None:
    # A plain version vector gets this wrong: the second write would appear to supersede the first.
    empty = VectorClock()
    stored = VersionSet[str]().update(empty, 1, "a").update(empty, 1, "b")
    assert stored.siblings() == ((Dot(1, 2), "b"), (Dot(1, 1), "a"))
    resolved = stored.update(stored.context(), 1, "c")
    assert resolved.values() == ("c",)


def test_write_replaces_only_versions_in_its_context() -> None:
    stored = VersionSet[str]().update(VectorClock(), 1, "a")
    seen = stored.context()
    stored = stored.update(VectorClock(), 2, "b").update(seen, 1, "c")
    assert sorted(stored.values()) == ["b", "c"]


def test_discarded_value_is_not_resurrected_by_sync() -> None:
    stored = VersionSet[str]().update(VectorClock(), 1, "a")
    emptied = stored.discard(stored.context())
    assert emptied.values() == ()
    assert emptied.sync(stored).values() == ()


def test_invalid_version_set_is_rejected_on_construction_and_decoding() -> None:
    with pytest.raises(ValueError, match="2 values but a count of 1 writes"):
        VersionSet(((1, 1, ("a", "b")),))
    with pytest.raises(ValueError, match="must be sorted"):
        VersionSet(((2, 1, ()), (1, 1, ())))
    wire = msgspec.msgpack.encode({"entries": [[1, 0, []]]})
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(wire, type=VersionSet[str])
    valid = VersionSet(((1, 3, ("c", "b")),))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(valid), type=VersionSet[str]) == valid
