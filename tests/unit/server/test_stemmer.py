"""A node computes the stems of Snowball 2.2.0, or does not start."""

import shutil
import sys

import pytest
import snowballstemmer
from tests.support.search_shards import Shards

from comity.server.config import ServerConfig
from comity.server.errors import StartError
from comity.server.node import Node
from comity.store.search.text.snowball import StemmerError, load_stemmer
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


def test_another_stemmer_stops_a_node_at_its_start_and_a_replay_at_its_first_stem(packages):
    english = (
        shutil.copytree(snowballstemmer.__path__[0], packages / "snowballstemmer") / "english_stemmer.py"
    )
    english.write_text(english.read_text().replace('"gener"', '"univers"'))
    node = Node(ServerConfig(data=str(packages / "data")), print)
    with pytest.raises(StartError, match=r"pip install --force-reinstall snowballstemmer==2\.2\.0"):
        node.open(listen=False).send(None)
    assert not (packages / "data").exists()
    shards = Shards("LANGUAGE english SCHEMA t TEXT")
    with pytest.raises(StemmerError):
        shards.write([[b"HSET", b"k", b"t", b"uncachedwords"]])
