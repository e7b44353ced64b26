"""What an index costs the keys and shards that it has nothing to do with."""

from tests.support.searching import cluster_with_index, indexed_groups

from comity.node.control import index_activation
from comity.store.search.upkeep import Upkeep


def test_write_reaches_each_of_its_own_indexes_once_and_no_other(monkeypatch):
    others = "FT.CREATE j PREFIX 2 o o: SCHEMA n TAG", "FT.CREATE k PREFIX 1 p: SCHEMA n TAG"
    _, client = cluster_with_index(*others, nodes=1)
    assert client("FT.SEARCH i *") == [0]
    update, names = Upkeep.update, []
    monkeypatch.setattr(
        Upkeep, "update", lambda self, *args: names.append(self.index.definition.name) or update(self, *args)
    )
    assert (client("HSET o:1 n 1"), client("HSET q n 1"), names) == (1, 1, [b"j", b"i"])


def test_shards_get_their_definitions_in_several_turns(monkeypatch):
    monkeypatch.setattr(index_activation, "DEFINITIONS_PER_TURN", 1)
    cluster, _ = cluster_with_index("KEYSPACE CREATE o SHARDS 4", nodes=1)
    cluster.run(2)
    assert len(indexed_groups(cluster)) < 4
    cluster.run(100)
    assert len(indexed_groups(cluster)) == 4
