"""Each protocol's declared guarantees are complete, self-consistent and match its quorum arithmetic."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.keyspaces.options import LEVELS
from comity.protocols import load
from comity.protocols.chain.guarantees import write_round_trips
from comity.protocols.paxos.core import LEVELS as PAXOS_LEVELS
from comity.protocols.quorum import quorum_promise, quorums_of
from comity.replica import Guarantees
from comity.replica.guarantees import ANYWHERE, PLACES, spelled

PROTOCOLS = load()
VARIANTS: list[tuple[str, dict[str, Any]]] = [
    ("raft", {}),
    ("raft", {"lease_reads": True}),
    ("paxos", {}),
    ("primary-backup", {"mode": "sync"}),
    ("primary-backup", {"mode": "sync", "reads": "lease"}),
    ("primary-backup", {"mode": "async"}),
    ("primary-backup", {"mode": "async", "loss_entries": 7, "loss_bytes": 4096}),
    ("chain", {"reads": "lease"}),
    ("chain", {"reads": "confirm"}),
    *(
        ("quorum", {"n": n, "r": r, "w": w, "sloppy": sloppy, "conflicts": conflicts})
        for n, r, w in ((0, 0, 0), (0, 1, 1), (3, 2, 2), (3, 3, 1), (3, 1, 3), (5, 2, 2))
        for sloppy in (False, True)
        for conflicts in ("last-writer-wins", "siblings")
    ),
    ("gossip", {}),
    ("byzantine", {}),
]


def guarantees_of(name: str, options: dict[str, Any], replicas: int) -> Guarantees:
    protocol = PROTOCOLS[name]
    assert protocol.promise is not None
    return protocol.promise(msgspec.convert(options, protocol.options), replicas)


def for_every_variant(check: Callable[[Guarantees, int], None]) -> Callable[[str, dict[str, Any]], None]:
    """Turn `check` into a test over every protocol variant with up to seven replicas."""

    def checked(name: str, options: dict[str, Any]) -> None:
        for replicas in range(4 if name == "byzantine" else 1, 8):
            check(guarantees_of(name, options, replicas), replicas)

    checked.__name__ = check.__name__
    labels = ["-".join([name, *map(str, options.values())]) for name, options in VARIANTS]
    marked: Callable[[str, dict[str, Any]], None]
    marked = pytest.mark.parametrize(("name", "options"), VARIANTS, ids=labels)(checked)
    return marked


def test_variants_cover_every_protocol_with_guarantees() -> None:
    stated = {name for name, protocol in PROTOCOLS.items() if protocol.promise is not None}
    stated.remove("engine")  # An external backend has no node quorum; see tests/integration/engines.
    assert {name for name, _ in VARIANTS} == stated >= {"raft", "paxos", "primary-backup", "chain", "quorum"}


@for_every_variant
def test_each_level_is_either_supported_or_rejected_with_reason(
    guarantees: Guarantees, replicas: int
) -> None:
    assert not set(guarantees.levels) & set(guarantees.refusals)
    assert {*guarantees.levels, *guarantees.refusals} == set(LEVELS)
    assert list(guarantees.levels) == [level for level in LEVELS if level in guarantees.levels], (
        "the strongest first"
    )
    for reason in guarantees.refusals.values():
        assert any(word in reason for word in ("Use ", "or use ")), "no alternative is named"


@for_every_variant
def test_suggested_alternatives_support_the_rejected_level(guarantees: Guarantees, replicas: int) -> None:
    for level, reason in guarantees.refusals.items():
        for name in ("raft", "paxos", "chain", "gossip"):
            if name in reason.rpartition(";")[2]:
                assert level in guarantees_of(name, {}, 3).levels, (level, name)


@for_every_variant
def test_quorums_and_fault_counts_are_in_range(guarantees: Guarantees, replicas: int) -> None:
    held = guarantees.holders or replicas
    assert 1 <= held <= replicas
    assert 0 <= guarantees.crash_faults < replicas
    assert 3 * guarantees.byzantine_faults < replicas
    assert bool(guarantees.byzantine_faults) == bool(guarantees.trust)
    assert guarantees.partition in "CA"
    assert guarantees.otherwise in "CL"
    for level in guarantees.levels:
        service = guarantees.at(level)
        assert 1 <= service.read_quorum <= held
        assert 1 <= service.write_quorum <= held
        for least, most in (service.read_round_trips, service.write_round_trips):
            assert 0 <= least <= most
            assert (replicas > 1) or most == 0, "a single replica needs no round trip"
        assert {service.reads, service.writes} <= set(PLACES)


@for_every_variant
def test_linearizable_modes_have_overlapping_quorums_or_a_lease(
    guarantees: Guarantees, replicas: int
) -> None:
    if guarantees.levels[0] != "linearizable":
        return
    held = guarantees.holders or replicas
    service = guarantees.at("linearizable")
    assert service.read_quorum + service.write_quorum > held or "lease" in guarantees.clocks
    assert not service.stale
    assert not guarantees.loses
    assert guarantees.partition == "C"
    assert guarantees.otherwise == "C"


@for_every_variant
def test_linearizable_modes_serve_majority_side_only(guarantees: Guarantees, replicas: int) -> None:
    if guarantees.levels[0] != "linearizable" or guarantees.holders not in (0, replicas):
        return
    majority = replicas // 2 + 1
    service = guarantees.at("linearizable")
    for writes, quorum in ((False, service.read_quorum), (True, service.write_quorum)):
        minority = guarantees.on_minority("linearizable", replicas, writes=writes)
        served = guarantees.on_majority("linearizable", replicas, writes=writes)
        if service.reads == "quorum" and quorum != majority:
            assert "yes" in (minority, served) or "some" in (minority, served)
        else:
            assert (minority, served) == ("no", "yes")
    both = {guarantees.on_minority("linearizable", replicas, writes=writes) for writes in (False, True)}
    assert both != {"yes"}, "reads and writes on both sides cannot be linearizable"


@for_every_variant
def test_weaker_levels_are_no_slower_and_no_less_available(guarantees: Guarantees, replicas: int) -> None:
    first = guarantees.at(guarantees.levels[0])
    for level in guarantees.levels:
        service = guarantees.at(level)
        assert service.read_quorum <= first.read_quorum
        assert service.read_round_trips[1] <= first.read_round_trips[1]
        assert service.write_round_trips[1] <= first.write_round_trips[1]
        order = ("no", "some", "yes")
        assert order.index(guarantees.on_minority(level, replicas, writes=False)) >= order.index(
            guarantees.on_minority(guarantees.levels[0], replicas, writes=False)
        )


@for_every_variant
def test_quorums_survive_tolerated_number_of_crashes(guarantees: Guarantees, replicas: int) -> None:
    if guarantees.control_group:  # Crashed nodes are removed from the view.
        assert guarantees.crash_faults == replicas - 1
        return
    service = guarantees.at(guarantees.levels[0])
    held = replicas if service.reads == "stand-ins" else guarantees.holders or replicas
    needed = max(guarantees.read_quorum, guarantees.write_quorum)
    assert held - guarantees.crash_faults >= needed
    assert held - guarantees.crash_faults - 1 < needed or service.reads == ANYWHERE


def test_looking_up_unsupported_level_raises() -> None:
    with pytest.raises(KeyError):
        guarantees_of("gossip", {}, 3).at("linearizable")


# -- individual protocols


@pytest.mark.parametrize(
    ("replicas", "majority", "crashes"), [(1, 1, 0), (2, 2, 0), (3, 2, 1), (4, 3, 1), (5, 3, 2)]
)
@pytest.mark.parametrize("name", ["raft", "paxos"])
def test_majority_size_and_crash_tolerance_follow_replica_count(
    name: str, replicas: int, majority: int, crashes: int
) -> None:
    guarantees = guarantees_of(name, {}, replicas)
    assert (guarantees.write_quorum, guarantees.crash_faults) == (majority, crashes)


@given(replicas=st.integers(2, 30))
def test_chain_write_round_trips_match_hop_count(replicas: int) -> None:
    """The reference model counts hops, each half a round trip."""

    def round_trips_at(place: int) -> float:
        hops = 0 if place == 0 else 1  # to the head
        hops += replicas - 1  # along the chain
        hops += replicas - 1 - place  # the acknowledgement, back to the replica that received the request
        return hops / 2

    costs = [round_trips_at(place) for place in range(replicas)]
    assert write_round_trips(replicas) == (min(costs), max(costs))


def test_paxos_guarantees_list_levels_of_its_core() -> None:
    assert guarantees_of("paxos", {}, 3).levels == PAXOS_LEVELS


@pytest.mark.slow
@given(
    replicas=st.integers(1, 7),
    n=st.integers(0, 7),
    r=st.integers(0, 7),
    w=st.integers(0, 7),
    sloppy=st.booleans(),
    siblings=st.booleans(),
)
def test_quorum_guarantees_match_quorum_arithmetic(
    replicas: int, n: int, r: int, w: int, sloppy: bool, siblings: bool
) -> None:
    if 0 < n < max(r, w):
        return
    conflicts = "siblings" if siblings else "last-writer-wins"
    options = {"n": n, "r": r, "w": w, "sloppy": sloppy, "conflicts": conflicts}
    guarantees = guarantees_of("quorum", options, replicas)
    quorums = quorums_of(replicas, n, r, w)
    strongest = quorum_promise(quorums.n, quorums.r, quorums.w, sloppy, conflicts).level
    assert guarantees.levels[0] == strongest
    assert ("session" in guarantees.levels) == (quorums.overlap and not sloppy)
    assert (guarantees.read_quorum, guarantees.write_quorum) == (quorums.r, quorums.w)
    assert guarantees.crash_faults == (replicas if sloppy else quorums.n) - max(quorums.r, quorums.w)


def test_non_overlapping_quorums_support_only_eventual_and_explain_why() -> None:
    guarantees = guarantees_of("quorum", {"r": 1, "w": 1}, 3)
    assert guarantees.levels == ("eventual",)
    assert (guarantees.partition, guarantees.otherwise) == ("A", "L")
    assert "a read may miss a write" in guarantees.pacelc_reason
    assert "raise R+W to 4" in guarantees.refusals["linearizable"]
    assert [guarantees.on_minority("eventual", 3, writes=writes) for writes in (False, True)] == [
        "yes",
        "yes",
    ]


def test_minority_serves_reads_but_not_writes_with_r1_w2() -> None:
    guarantees = guarantees_of("quorum", {"r": 1, "w": 2}, 3)
    assert guarantees.on_minority("eventual", 3, writes=False) == "yes"
    assert guarantees.on_minority("eventual", 3, writes=True) == "no"


def test_minority_may_hold_all_replicas_of_a_key() -> None:
    guarantees = guarantees_of("quorum", {"n": 3}, 7)
    assert guarantees.on_minority("linearizable", 7, writes=True) == "some"
    assert guarantees.on_majority("linearizable", 7, writes=True) == "some"


def test_async_states_its_loss_bound_and_sync_has_none() -> None:
    unbounded = guarantees_of("primary-backup", {"mode": "async"}, 3)
    bounded = guarantees_of("primary-backup", {"mode": "async", "loss_entries": 7, "loss_bytes": 4096}, 3)
    sync = guarantees_of("primary-backup", {"mode": "sync"}, 3)
    assert (unbounded.loses, unbounded.loss_entries, unbounded.loss_bytes) == (True, 0, 0)
    assert (bounded.loses, bounded.loss_entries, bounded.loss_bytes) == (True, 7, 4096)
    assert not sync.loses
    assert "at most 7 entries of the log and at most 4,096 bytes" in bounded.loss
    assert "unlimited" in unbounded.loss
    assert bounded.levels == ("eventual",)
    assert "a session can lose writes" in bounded.refusals["session"]


def test_single_async_replica_loses_no_writes() -> None:
    alone = guarantees_of("primary-backup", {"mode": "async", "loss_entries": 7}, 1)
    assert not alone.loses
    assert alone.loss_entries == 0


def test_gossip_serves_every_side_and_reads_may_be_stale() -> None:
    guarantees = guarantees_of("gossip", {}, 5)
    assert guarantees.levels == ("causal", "session", "eventual")
    for writes in (False, True):
        assert guarantees.on_minority("causal", 5, writes=writes) == "yes"
    assert guarantees.at("causal").stale
    assert "CAP" in guarantees.refusals["linearizable"]


@pytest.mark.parametrize(
    ("duration_ns", "text"),
    [
        (2_000_000, "2 ms"),
        (500_000, "0.5 ms"),
        (1_500_000_000, "1.5 s"),
        (1_800_000_000_000, "30 min"),
        (0, "0 ms"),
    ],
)
def test_durations_are_formatted_with_readable_units(duration_ns: int, text: str) -> None:
    assert spelled(duration_ns) == text
