"""A node computes the stems of Snowball 2.2.0, or runs only while no index needs stems."""

import shutil
import sys
from itertools import permutations
from unittest.mock import Mock

import pytest
import snowballstemmer
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.search_shards import Shards

from comity.formats.frames import FrameParser
from comity.formats.handshake import Hello, decode_hello, encode_hello
from comity.node.assemble import DriverHooks
from comity.node.runtime.stemmers import Stemmers
from comity.replica import AddMember, Member
from comity.store.search.text.snowball import StemmerError, load_stemmer, stemmer_problem
from comity.store.search.text.stems import stem_of


@pytest.fixture
def packages(tmp_path, monkeypatch):
    """A folder from which the stemmer is imported anew."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "snowballstemmer")
    monkeypatch.delitem(sys.modules, "Stemmer", raising=False)
    load_stemmer.cache_clear()
    yield tmp_path
    sys.modules.pop("Stemmer", None)


def test_pystemmer_has_no_effect(packages):
    (packages / "Stemmer.py").write_text("class Stemmer(str):\n    def stemWord(self, word): return 'other'")
    load_stemmer()
    assert sys.modules["snowballstemmer"].stemmer("english").stemWord("universities") == "other"
    assert stem_of("english", b"universities") == b"univers"


def test_another_stemmer_is_reported_and_stops_a_replay_at_its_first_stem(packages):
    english = (
        shutil.copytree(snowballstemmer.__path__[0], packages / "snowballstemmer") / "english_stemmer.py"
    )
    english.write_text(english.read_text().replace('"gener"', '"univers"'))
    assert "pip install --force-reinstall snowballstemmer==2.2.0" in stemmer_problem()
    shards = Shards("LANGUAGE english SCHEMA t TEXT")
    with pytest.raises(StemmerError):
        shards.write([[b"HSET", b"k", b"t", b"uncachedwords"]])


class MixedCluster(Cluster):
    """Three nodes, of which those in `lacking` start with another stemmer."""

    def __init__(self, lacking):
        self.lacking = lacking
        super().__init__(3)
        self.elect()
        self.run(500)

    def hooks(self, node):
        return DriverHooks(stemmers=Stemmers("it has another stemmer" if node in self.lacking else ""))

    def start(self, node):
        super().start(node)
        self.shake_hands()

    def shake_hands(self):
        """Repeat all handshakes. A link stays cut while its handshake is rejected."""
        for host, peer in permutations(self.hosts.values(), 2):
            link, stemmers = (peer.context.node, host.context.node), peer.context.stemmers
            self.cut.discard(link)
            if reason := host.reconciler.stemming.on_handshake(link[0], not stemmers.problem):
                self.cut.add(link)
                peer.peers.on_handshake_rejected(link[1], reason)
        for node in self.hosts:
            self.turn(node)


STEMMED = "FT.CREATE stemmed LANGUAGE english SCHEMA t TEXT"


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("node", [1, 3])
def test_index_that_needs_stems_is_refused_if_a_member_lacks_the_stemmer(node):
    cluster = MixedCluster({3})
    client = Client(cluster, node)
    assert client("FT.CREATE plain ANALYSIS plain SCHEMA t TEXT") == OK
    assert client("FT.CREATE tags ANALYSIS redis SCHEMA t TAG") == OK
    for command in (STEMMED, STEMMED + " NOSTEM", "FT.ALTER tags SCHEMA ADD u TEXT"):
        assert "node 3 lacks the stemmer" in client(command)
    assert client("HSET k t games u games") == 2
    assert client("FT.SEARCH plain games NOCONTENT") == [1, b"k"]
    assert not any(host.fatal for host in cluster.hosts.values())


@pytest.mark.slow
@pytest.mark.parametrize("lacking", [set(), {3}])
def test_member_that_is_down_counts_as_it_was_last_seen_by_any_node(lacking):
    cluster = MixedCluster(lacking)
    cluster.kill(3)
    cluster.kill(2)
    cluster.start(2)
    cluster.run(3000)
    reply = Client(cluster, 2)(STEMMED)
    assert "node 3 lacks the stemmer" in reply if lacking else reply == OK


@pytest.mark.slow
def test_record_of_a_member_ends_once_it_has_the_stemmer():
    cluster = MixedCluster({3})
    cluster.kill(3)
    cluster.lacking.clear()
    cluster.start(3)
    cluster.run(2000)
    assert not any(each.lacks_stemmer for each in cluster.hosts[1].metadata_group.catalogue.machines.values())


@pytest.mark.slow
def test_node_without_the_stemmer_is_not_admitted_while_an_index_needs_it():
    cluster = MixedCluster(set())
    cluster.kill(3)
    cluster.run(2000)
    assert Client(cluster, 1)(STEMMED) == OK
    cluster.lacking.add(3)
    cluster.start(3)
    expected = "lacks the stemmer that search index 'stemmed' needs; run `pip install"
    assert f"rejected this node: node 3 {expected}" in cluster.hosts[3].fatal
    reconciler = cluster.hosts[1].reconciler
    assert expected in reconciler.stemming.on_handshake(4, False)
    assert expected in reconciler.membership_rejection(AddMember(Member(4, "host4:1")))
    assert reconciler.membership_rejection(AddMember(Member(5, "host5:1"))) == ""


@pytest.mark.slow
def test_node_without_the_stemmer_gets_no_entry_of_a_dropped_index(monkeypatch):
    cluster = MixedCluster(set())
    client = Client(cluster, 1)
    assert client("KEYSPACE CREATE o REPLICAS 3") == OK
    cluster.kill(3)
    cluster.run(3000)
    commands = STEMMED, "FT.SEARCH stemmed x", "HSET k t games", "HSET o:k t games", "FT.DROPINDEX stemmed"
    assert [client(command) for command in commands] == [OK, [0], 1, 1, OK]
    cluster.run(100)
    monkeypatch.setattr("comity.store.search.text.stems._snowball_stem", Mock(side_effect=StemmerError("")))
    cluster.lacking.add(3)
    cluster.cut = {(3, 1), (3, 2)}
    cluster.start(3)
    for _ in range(4):
        cluster.run(20)
        cluster.shake_hands()
    cluster.run(3000)
    assert not cluster.cut
    assert cluster.hosts[3].fatal is None
    assert Client(cluster, 3).pipeline("HGET k t", "HGET o:k t") == [b"games"] * 2


def test_hello_says_that_a_node_cannot_stem():
    hello = Hello(cluster="c", node=1, incarnation=1, can_stem=False)
    (frame,) = FrameParser(1000).feed(encode_hello(hello))
    assert decode_hello(frame) == hello
