"""Only a charter that the operator has signed raises a Byzantine keyspace's format, and never lowers it."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.support.byzantine_cluster import OPERATOR, ByzantineCluster
from tests.support.verdicts import reports_of

from comity.backup import image
from comity.formats.versions import SUPPORTED, Formats
from comity.node.status.verdict import judge
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT, CharterError, read_charters, write_charters
from comity.protocols.byzantine.messages import (
    AMENDMENT,
    BARRIER,
    PREVOTE,
    DoubleVote,
    Request,
    Vote,
    encode,
    has_valid_signature,
    new_block,
    read_block,
)
from comity.protocols.byzantine.signatures import public_key_of, sign
from comity.replica import Committed, EntryKind
from comity.simulator.byzantine.charters import signing_key_of
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import StoreLimits
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.state.change_feed import UNWATCHED

NEWEST = SUPPORTED.newest
COMPARE_AND_SET = "SET vault:a 2 IFEQ 1"
SYNTAX_ERROR = b"-ERR syntax error\r\n"


def raise_format(cluster: ByzantineCluster, node: int = 1) -> bytes:
    reply = cluster.call(node, ("COMITY.CHARTER", "vault", cluster.amend(named_format=NEWEST)))
    cluster.run(1000)
    return reply


def restart(cluster: ByzantineCluster, node: int, formats: Formats) -> None:
    cluster.kill(node)
    cluster.formats = formats
    cluster.start(node)


def formats_in_use(cluster: ByzantineCluster) -> list[int]:
    return [cluster.log(node).machine.context.format for node in sorted(cluster.hosts)]


def request_of_node_4(kind: int, payload: bytes) -> Request:
    request = Request(kind, 4, public_key_of(signing_key_of(4)), b"nonce", payload)
    return replace(request, signature=sign(signing_key_of(4), request.digest(bytes(32))))


@pytest.mark.slow
def test_amendment_raises_the_format_on_all_replicas_and_replay_keeps_earlier_results() -> None:
    cluster = ByzantineCluster()
    assert cluster.order("SET vault:a 1", "SET vault:a 3 IFEQ 1") == b"+OK\r\n" + SYNTAX_ERROR
    raise_format(cluster)
    assert cluster.order("SET vault:b 1 IFEQ 1") == b"$-1\r\n"
    cluster.restart_all()
    assert cluster.order(COMPARE_AND_SET, "GET vault:a") == b"+OK\r\n$1\r\n2\r\n"
    cluster.run(300)
    assert formats_in_use(cluster) == [NEWEST] * 4
    assert len({cluster.log(node).digest() for node in cluster.hosts}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 60], ids=["blocks", "snapshot"])
def test_replica_that_missed_the_change_catches_up_with_its_old_charter_file(writes: int) -> None:
    cluster = ByzantineCluster()
    cluster.order("SET vault:a 1")
    cluster.kill(4)
    raise_format(cluster)
    for number in range(writes):
        cluster.order(f"RPUSH vault:list {number}")
    assert cluster.order(COMPARE_AND_SET) == b"+OK\r\n"
    assert (cluster.log(1).core.compaction_index() > 2) == bool(writes)
    del cluster.versions[1:]
    cluster.start(4)
    cluster.run(3000)
    cluster.kill(1)
    assert cluster.order("SET vault:a 3 IFEQ 2") == b"+OK\r\n"
    assert cluster.log(4).digest() == cluster.log(2).digest()


@pytest.mark.slow
def test_replica_that_cannot_read_the_format_stops_until_it_is_upgraded() -> None:
    cluster = ByzantineCluster(formats=Formats(1, NEWEST - 1))
    cluster.order("SET vault:a 1")
    cluster.charters_only = True
    for node in (1, 2, 3):
        restart(cluster, node, SUPPORTED)
    cluster.run(300)
    before = cluster.log(4).digest()
    assert raise_format(cluster, 4).startswith(b"-ERR this node cannot read format")
    del cluster.versions[1:]
    raise_format(cluster)
    assert cluster.order(COMPARE_AND_SET) == b"+OK\r\n"
    cluster.run(2000)
    assert cluster.log(4).digest() == before
    assert "upgrade the node" in cluster.log(4).health()
    assert cluster.call(4, ("GET", "vault:a")).startswith(b"-CLUSTERDOWN this node cannot read the format")
    restart(cluster, 4, SUPPORTED)
    cluster.run(2000)
    assert cluster.log(4).digest() == cluster.log(1).digest()


@pytest.mark.slow
def test_format_stays_and_service_goes_on_while_too_few_replicas_support_it() -> None:
    cluster = ByzantineCluster(formats=Formats(1, NEWEST - 1))
    for node in (1, 2):
        restart(cluster, node, SUPPORTED)
    raise_format(cluster)
    assert cluster.order(COMPARE_AND_SET) == SYNTAX_ERROR
    cluster.run(1000)
    assert not any(cluster.log(node).core.mempool for node in cluster.hosts)
    assert {cluster.log(node).core.roster.charter.version for node in cluster.hosts} == {1}


@pytest.mark.slow
def test_honest_replica_votes_only_for_the_format_that_the_operator_signed() -> None:
    cluster = ByzantineCluster()
    core, first = cluster.log(1).core, cluster.versions[0]
    following = replace(first.in_format(NEWEST), version=2)
    signed, forged = (
        request_of_node_4(AMENDMENT, msgspec.json.encode(following.signed(key)))
        for key in (OPERATOR, signing_key_of(4))
    )
    barrier = request_of_node_4(BARRIER, b"")
    assert core.consensus.is_valid_block(encode(new_block(0, [signed], NEWEST)))
    for block in (
        new_block(0, [forged], NEWEST),
        new_block(0, [barrier], NEWEST),
        new_block(0, [signed], NEWEST + 1),
        new_block(1, [signed], NEWEST),
        new_block(0, [signed, barrier], NEWEST),
    ):
        assert not core.consensus.is_valid_block(encode(block))
    assert read_block(encode((0, [], ORIGINAL_FORMAT))) is None, "earlier releases cannot decode it either"
    raise_format(cluster)
    assert core.consensus.is_valid_block(encode(new_block(1, [barrier], NEWEST)))
    assert not core.consensus.is_valid_block(encode(new_block(1, [barrier], ORIGINAL_FORMAT)))


def test_restore_replays_each_block_in_its_own_format() -> None:
    cluster = ByzantineCluster()
    restored = ByzantineStateMachine(1, MemoryEngine(), StoreLimits(), image.NO_ORIGIN, UNWATCHED)
    cluster.order("SET vault:a 1", "SET vault:a 3 IFEQ 1")
    raise_format(cluster)
    cluster.order(COMPARE_AND_SET)
    for certificate, _ in cluster.log(1).core.block_store.decisions:
        image.apply(restored, Committed(certificate.height, 1, EntryKind.COMMAND, certificate.block))
    assert restored.read([[b"GET", b"vault:a"]], 2) == [b"$1\r\n2\r\n"]


@pytest.mark.slow
def test_format_cannot_be_lowered() -> None:
    cluster = ByzantineCluster()
    raise_format(cluster)
    lowered = cluster.amend(named_format=msgspec.UNSET)
    with pytest.raises(CharterError, match="format is older"):
        read_charters(write_charters(cluster.versions))
    cluster.log(4).core.submit_signed(AMENDMENT, lowered)
    assert cluster.order("SET vault:a 1", COMPARE_AND_SET) == b"+OK\r\n+OK\r\n"
    assert {cluster.log(node).core.roster.charter.version for node in cluster.hosts} == {2}


def test_votes_of_the_old_format_do_not_count_but_still_prove_double_voting() -> None:
    (first,) = ByzantineCluster().versions
    votes = [Vote(1, 0, PREVOTE, block, 4) for block in (b"a", b"b")]
    old = [replace(vote, signature=sign(signing_key_of(4), vote.digest(first.identity))) for vote in votes]
    assert has_valid_signature(first, old[0])
    assert not has_valid_signature(first.in_format(NEWEST), old[0])
    assert DoubleVote(*old).is_valid(first.in_format(NEWEST))


def test_charter_without_a_format_is_encoded_as_in_earlier_releases() -> None:
    (first,) = ByzantineCluster().versions
    assert b"format" not in write_charters([first]) + encode(first)
    with pytest.raises(CharterError):
        read_charters(write_charters([replace(first, named_format=ORIGINAL_FORMAT).signed(OPERATOR)]))


@pytest.mark.slow
def test_status_warns_of_a_charter_that_is_older_than_the_cluster() -> None:
    def subjects() -> list[str]:
        return [
            each.subject for each in judge(reports_of(cluster)).problems if each.name == "charter-outdated"
        ]

    cluster = ByzantineCluster()
    cluster.run(2000)
    assert subjects() == ["keyspace vault"]
    raise_format(cluster)
    assert not subjects()
