"""FT.CREATE ... TEMPORARY: an index is dropped everywhere once it has been idle everywhere."""

import pytest
from tests.support.memory_client import OK, Client
from tests.support.searching import UNKNOWN, cluster_with_index, found, indexed_groups, isolate, keys

from comity.formats.resp import as_mapping
from comity.keyspaces.indexes import indexes_of
from comity.node.runtime.messages.index import KIND_IDLE_QUERY
from comity.ops.importer.indexes.server import ServerIndexes
from comity.ops.importer.indexes.spec import indexes_in
from comity.store.search.create_syntax import parse_definition

CREATE = "FT.CREATE i PREFIX 1 o: TEMPORARY 3 SCHEMA n NUMERIC t TAG"


def exists(cluster, node=1):
    return (0, b"i") in indexes_in(cluster.hosts[node].metadata_group.catalogue)


def leader_and_follower(cluster):
    leader = cluster.elect()
    return leader, min(cluster.hosts.keys() - {leader})


@pytest.mark.slow
@pytest.mark.parametrize(("option", "left"), [("", 0), ("ONIDLE KEEP", 4)])
def test_idle_index_leaves_every_shard_and_replica_with_its_documents(option, left):
    setup = "KEYSPACE CREATE o SHARDS 2", "FT.CREATE lasting PREFIX 1 p: TEMPORARY -1 SCHEMA n NUMERIC"
    cluster, client = cluster_with_index(
        *setup, create=CREATE.replace("SCHEMA", f"{option} SCHEMA"), documents=4
    )
    assert client.pipeline("FT.ALIASADD a i", "SET o:string x", "HSET p:1 n 1") == [OK, OK, 1]
    cluster.run(2900)
    assert indexed_groups(cluster) == ["default", "o", "o"]
    cluster.run(3100)
    for node in cluster.hosts:
        assert (found(Client(cluster, node)), indexed_groups(cluster, node)) == (UNKNOWN, ["default"])
    assert client.pipeline("FT._LIST", "FT.ALIASDEL a") == [[b"lasting"], "Alias does not exist"]
    assert client(CREATE) == OK
    assert (found(client), client("EXISTS o:string p:1")) == (keys(range(left)), 2)


@pytest.mark.slow
def test_index_outlasts_an_unavailable_shard_and_then_deletes_the_documents_of_its_own_database():
    cluster, client = cluster_with_index(create="FT.CREATE other PREFIX 1 p: SCHEMA n NUMERIC")
    leader, follower = leader_and_follower(cluster)
    client = Client(cluster, leader)
    assert client(f"KEYSPACE CREATE o REPLICAS 1 NODES {follower}") == client(CREATE) == OK
    assert client.pipeline("HSET o:1 n 1", "SELECT 1", "HSET o:1 n 1", "HSET q:1 n 1") == [1, OK, 1, 1]
    assert client(CREATE.replace("o:", "q:")) == OK
    cluster.kill(follower)
    cluster.run(15_000)
    assert exists(cluster, leader)
    cluster.start(follower)
    cluster.run(15_000)
    assert not exists(cluster, leader)
    assert client.pipeline("KEYS *", "SELECT 0", "EXISTS o:1") == [[b"o:1"], OK, 0]


def test_only_a_user_who_may_delete_the_documents_creates_an_index_that_does():
    _, client = cluster_with_index(nodes=1, create="FT.CREATE other PREFIX 1 p: SCHEMA n NUMERIC")
    assert client("ACL SETUSER reader on >secret +@all %R~*") == client("AUTH reader secret") == OK
    assert client(CREATE).startswith("NOPERM")
    assert client(CREATE.replace("SCHEMA", "ONIDLE KEEP SCHEMA")) == OK


@pytest.mark.parametrize("on_idle", ["KEEP", "DD"])
def test_copy_and_alteration_of_an_index_keep_its_analysis_and_what_becomes_of_its_documents(on_idle):
    setup = "CONFIG SET comity-search-analysis plain"
    create = CREATE.replace("SCHEMA", f"ONIDLE {on_idle} SCHEMA")
    cluster, client = cluster_with_index(setup, create=create, nodes=1)
    assert client("FT.ALTER i SCHEMA ADD q TEXT") == OK
    spec = indexes_in(cluster.hosts[1].metadata_group.catalogue)[0, b"i"]
    target, copier = cluster_with_index(nodes=1, create="FT.CREATE new SCHEMA q TEXT")
    ServerIndexes(lambda _, *words: copier(list(words)), 0).create(b"i", spec)
    new, copy = indexes_of(target.hosts[1].metadata_group.catalogue, 0)
    assert (new.analysis, copy.analysis, copy.arguments) == ("redis", "plain", spec.arguments)
    assert copy.deletes_documents == (on_idle == "DD")


@pytest.mark.slow
def test_each_use_at_a_follower_keeps_the_index_of_a_shard_that_the_leader_lacks():
    cluster, client = cluster_with_index(create="FT.CREATE other PREFIX 1 p: SCHEMA n NUMERIC")
    leader, follower = leader_and_follower(cluster)
    assert client(f"KEYSPACE CREATE o REPLICAS 1 NODES {follower}") == client(CREATE) == OK
    assert indexed_groups(cluster, leader) == ["default"]
    user = Client(cluster, 6 - leader - follower)
    uses = "FT.SEARCH i *", "HSET o:1 n 1", "HSET o:1 other 1", "FT.AGGREGATE i *", "FT.INFO i"
    for command in (*uses, "FT.ALIASADD a i", "FT.ALTER a SCHEMA ADD q TAG", "FT.SEARCH a *"):
        assert not isinstance(reply := user(command), str) or reply == OK, command
        cluster.run(2900)
        assert exists(cluster), command
    for _ in range(3):
        assert user.pipeline("HSET p:1 n 1", "SET o:string x", "HGET o:1 n", "FT._LIST")[1] == OK
        cluster.run(1000)
    assert not exists(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["leader dies", "follower dies", "follower restarts", "leader is cut off"])
def test_use_that_only_a_failed_node_knows_of_counts(fault):
    cluster, _ = cluster_with_index(create=CREATE.replace("TEMPORARY 3", "TEMPORARY 8"))
    leader, follower = leader_and_follower(cluster)
    failing, survivor = (leader, follower) if "leader" in fault else (follower, leader)
    cluster.run(7000)
    assert found(Client(cluster, failing)) == []
    isolate(cluster, failing) if "cut" in fault else cluster.kill(failing)
    if "restarts" in fault:
        cluster.start(failing)
    cluster.run(7900)
    assert exists(cluster, survivor)
    cluster.run(10_000)
    assert not exists(cluster, survivor)


@pytest.mark.slow
def test_index_stays_while_writes_are_blocked():
    cluster, client = cluster_with_index(create=CREATE, nodes=1)
    assert client("COMITY.WRITES BLOCK") == OK
    cluster.run(10_000)
    assert client("COMITY.WRITES LIFT") == OK
    cluster.run(2900)
    assert exists(cluster)
    cluster.run(3000)
    assert not exists(cluster)


@pytest.mark.slow
def test_nodes_exchange_nothing_before_an_index_seems_idle(monkeypatch):
    cluster, _ = cluster_with_index(create=CREATE)
    kinds = set()
    monkeypatch.setattr(
        cluster, "turned", lambda _, turn: kinds.update(each[1] for _, sent in turn.frames for each in sent)
    )
    cluster.run(2900)
    assert KIND_IDLE_QUERY not in kinds
    cluster.run(3000)
    assert KIND_IDLE_QUERY in kinds


def test_definition_is_reported_and_copied_but_redis_gets_a_lasting_index():
    cluster, client = cluster_with_index(create=CREATE.replace("PREFIX", "ANALYSIS redis PREFIX"), nodes=1)
    assert client("FT.ALTER i SCHEMA ADD q TAG") == OK
    assert as_mapping(client("FT.INFO i"))[b"temporary_seconds"] == 3
    spec, sent = indexes_in(cluster.hosts[1].metadata_group.catalogue)[0, b"i"], []
    for is_comity in (True, False):
        ServerIndexes(lambda _, *words: sent.append(words), 0, is_comity).create(b"i", spec)
    assert [parse_definition(0, words).idle_seconds for words in sent] == [3, None]


def test_option_needs_a_number():
    _, client = cluster_with_index(create=CREATE.replace("3", str(2**63 - 1)), nodes=1)
    for value in ("-2", "1.5", "SCHEMA"):
        assert "Bad arguments for TEMPORARY" in client(f"FT.CREATE j TEMPORARY {value} SCHEMA n NUMERIC")
