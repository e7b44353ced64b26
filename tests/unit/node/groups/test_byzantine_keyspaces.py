"""A Byzantine keyspace executes what its charter allows exactly once, independent of the metadata group."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.support.byzantine_cluster import OPERATOR, ByzantineCluster, replicas

from comity.protocols.byzantine.charter import CharterError, read_charters, write_charters
from comity.protocols.byzantine.messages import BARRIER, BATCHES, Request, Status
from comity.protocols.byzantine.signatures import public_key_of, sign
from comity.simulator.byzantine.charters import signing_key_of
from comity.store.engines import layout
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.payloads.batches import encode_batch, encode_proposal


@pytest.mark.slow
def test_keyspace_serves_and_restarts_without_the_metadata_group() -> None:
    cluster = ByzantineCluster()
    assert cluster.order("INCR vault:n") == b":1\r\n"
    cluster.charters_only = True
    cluster.restart_all()
    for number in range(2, 30):
        assert cluster.order("INCR vault:n") == b":%d\r\n" % number
    cluster.run(2000)
    assert not any(host.default.leader for host in cluster.hosts.values())
    assert cluster.call(1, ("GET", "vault:n")).startswith(b"-NOAUTH"), "ACLs are unavailable without metadata"
    cluster.charters_only = False
    cluster.restart_all()
    cluster.run(2000)
    assert cluster.call(1, ("SET", "a", 1)) == b"+OK\r\n"
    assert cluster.call(1, ("GET", "vault:n")) == b"$2\r\n29\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("open_", "reply"), [(False, b"-NOPERM"), (True, b"+OK")])
def test_unsigned_writes_require_an_open_charter(open_: bool, reply: bytes) -> None:
    cluster = ByzantineCluster(open_=open_)
    cluster.run(1000)
    assert cluster.call(2, ("SET", "vault:a", 1)).startswith(reply)
    assert cluster.call(3, ("EXISTS", "vault:a")) == b":%d\r\n" % open_
    assert cluster.call(3, ("DBSIZE",)) == b":%d\r\n" % open_


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("KEYSPACE DROP vault DELETE", b"is Byzantine"),
        ("KEYSPACE CREATE vault", b"is Byzantine"),
        ("KEYSPACE CREATE other REPLICATION byzantine", b"comity charter create"),
        ("MSET vault:a 1 b 2", b"does not support transactions with other keyspaces"),
        ("KEYSPACE EXPLAIN vault", b"a standard Redis client trusts the node that it"),
        ("COMITY.SIGNED vault rubbish", b"-NOPERM"),
        ("COMITY.CHARTER vault rubbish", b"signed by the operator"),
    ],
)
def test_unsupported_command_is_rejected_with_the_reason(command: str, reason: bytes) -> None:
    cluster = ByzantineCluster(open_=True)
    cluster.run(1000)
    assert reason in cluster.call(1, tuple(command.split()))


@pytest.mark.slow
def test_command_larger_than_a_block_is_rejected_and_blocks_nothing() -> None:
    cluster = ByzantineCluster(open_=True)
    assert b"block_bytes" in cluster.call(1, ("SET", "vault:a", bytes(5 << 20)))
    assert cluster.call(1, ("SET", "vault:a", bytes(3 << 20))) == b"+OK\r\n"


@pytest.mark.slow
def test_request_of_an_unknown_or_removed_client_is_not_executed() -> None:
    cluster = ByzantineCluster()
    assert cluster.order("SET vault:a 1", asking=cluster.session(b"s", signing_key_of("stranger"))) is None
    cluster.call(1, ("COMITY.CHARTER", "vault", cluster.amend(clients={})))
    assert cluster.order("SET vault:a 1") is None
    assert cluster.call(2, ("GET", "vault:a")) == b"$-1\r\n"


@pytest.mark.slow
def test_replayed_request_is_not_executed_after_its_session_is_evicted() -> None:
    cluster = ByzantineCluster(limits=StoreLimits(replicated=ReplicatedLimits(origins=1)))
    old = tuple(cluster.asking.order([[b"INCR", b"vault:n"]]))
    cluster.call(1, old, within_ms=1000)
    for number in range(20):
        session = cluster.session(b"%d" % number)
        cluster.order(asking=session)
        assert cluster.order("GET vault:n", asking=session) == b"$1\r\n1\r\n"
    cluster.restart_all()
    cluster.run(1000)
    before = cluster.log(1).machine.applied
    cluster.call(1, old, within_ms=1000)
    assert cluster.log(1).machine.applied > before, "the request was committed again"
    assert cluster.call(1, ("GET", "vault:n")) == b"$1\r\n1\r\n"


def test_replica_of_an_open_keyspace_cannot_freeze_it_or_impersonate_another() -> None:
    cluster = ByzantineCluster(open_=True)
    freeze, later = encode_batch(4, 9, 1, 0, 2, [[b"comity.seal", b"99"]]), encode_batch(1, 99, 1, 0, 2, [])
    cluster.log(4).core.submit_signed(BATCHES, encode_proposal(0, [freeze, later]))
    cluster.run(1500)
    assert cluster.log(1).machine.applied == 1
    assert cluster.call(1, ("SET", "vault:a", 1)) == b"+OK\r\n"


@pytest.mark.slow
def test_replacement_replica_gets_the_state_from_its_peers() -> None:
    cluster = ByzantineCluster(5)
    for number in range(40):
        cluster.order(f"RPUSH vault:list {number}")
    assert b"not a replica" in cluster.call(5, ("GET", "vault:list"))
    assert cluster.log(1).core.compaction_index() > 0
    amendment = cluster.amend(replicas=replicas(1, 2, 3, 5))
    for node in (4, 5):
        cluster.kill(node)
    cluster.start(5)
    cluster.call(2, ("COMITY.CHARTER", "vault", amendment))
    cluster.run(300)
    cluster.kill(1)
    assert cluster.order("LLEN vault:list") == b":40\r\n", "the quorum needs nodes 2, 3 and 5"
    assert cluster.log(5).digest() == cluster.log(2).digest()
    cluster.restart_all()
    assert cluster.order("LLEN vault:list") == b":40\r\n"


@pytest.mark.slow
def test_keyspace_starts_with_corrupt_metadata_on_disk() -> None:
    cluster = ByzantineCluster()
    cluster.order("SET vault:a 1")
    for engine in cluster.engines.values():
        engine.write([(layout.meta_key(0), b"rubbish")])
        engine.sync()
    cluster.charters_only = True
    cluster.restart_all()
    assert cluster.order("GET vault:a") == b"$1\r\n1\r\n"


def test_duplicate_request_with_a_bad_signature_does_not_invalidate_a_proposal() -> None:
    cluster = ByzantineCluster()
    cluster.kill(4)
    for node in cluster.hosts:
        request = Request(BARRIER, 4, public_key_of(signing_key_of(4)), b"%d" % node, b"")
        for signature in (sign(signing_key_of(4), request.digest(bytes(32))), b"wrong"):
            cluster.log(node).core.receive(0, 4, replace(request, signature=signature))
    assert cluster.order("SET vault:a 1") == b"+OK\r\n"


@pytest.mark.slow
def test_removed_replica_gets_no_blocks_after_its_removal() -> None:
    cluster = ByzantineCluster(5)
    amendment = cluster.amend(replicas=replicas(1, 2, 3, 5))
    cluster.restart_all()
    cluster.call(1, ("COMITY.CHARTER", "vault", amendment))
    assert cluster.order("SET vault:a secret") == b"+OK\r\n"
    core = cluster.log(1).core
    core.receive(cluster.now_ns + 10**9, 4, Status(1, 0))
    assert [send.message.height for send in core.effects.send if send.peer == 4] == [1]


@pytest.mark.slow
def test_keys_expire_without_traffic_and_the_log_then_stays_idle() -> None:
    cluster = ByzantineCluster()
    cluster.order("SET vault:a 1 PX 100")
    cluster.run(2500)
    height = cluster.log(1).machine.applied
    assert cluster.log(1).count_keys() == (0, True)
    cluster.run(2500)
    assert cluster.log(1).machine.applied == height


def test_invalid_or_wrongly_signed_charters_are_rejected() -> None:
    (first,) = ByzantineCluster().versions
    second = replace(first, version=2, clients={})
    assert len(read_charters(write_charters([first, second.signed(OPERATOR)]))) == 2
    for wrong in (
        [replace(first, replicas=replicas(1, 2, 3, 9))],
        [replace(first, replicas=replicas(1, 2, 3)).signed(OPERATOR)],
        [first, replace(second, operator=first.clients["app"]).signed(signing_key_of("client"))],
        [second.signed(OPERATOR)],
        [],
    ):
        with pytest.raises(CharterError):
            read_charters(msgspec.json.encode(wrong))
