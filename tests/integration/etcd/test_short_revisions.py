"""Which new stores get short revisions."""

import pytest
from msgspec.structs import replace
from tests.support.waiting import until

from comity.etcd import upkeep
from comity.etcd.importing import import_etcd
from comity.formats.etcd_stores import is_long
from comity.keyspaces import long_revisions, spared
from comity.keyspaces.catalogue import RESTORED_VERSION, Catalogue, WriteState

pytestmark = pytest.mark.no_processes


def first_revision(site, keyspace):
    front = site.front(keyspace=keyspace)
    return site.client(front).call("Put", key=b"k").header.revision


def test_further_store_and_import_are_short_in_a_new_cluster(site):
    source = site.front()
    seen = site.client(source).call("Put", key=b"a").header.revision
    import_etcd(f"etcd://{source.address}", site.store.url, "moved")
    for keyspace in ("second", "moved"):
        revision = first_revision(site, keyspace)
        assert revision > seen
        assert not is_long(revision)


def test_store_that_is_dropped_under_a_writing_front_is_followed_by_a_short_one(site):
    client = site.client()
    seen = client.call("Put", key=b"k").header.revision
    site.run("KEYSPACE DROP etcd DELETE")
    revision = until("a put", lambda: getattr(client.call("Put", key=b"k"), "header", None)).revision
    assert revision > seen
    assert not is_long(revision)
    assert site.redis.keys() == []


def test_cluster_remembers_that_a_running_store_became_long(site, monkeypatch):
    monkeypatch.setattr(upkeep, "INTERVAL_S", 0.1)
    site.front()
    assert site.run("COMITY.CLUSTERID SHORT etcd") == 1
    site.run("REV.JUMP etcd:map LONG")
    until("the note", lambda: site.run("COMITY.CLUSTERID SHORT etcd") == 0)
    site.run("COMITY.CLUSTERID LONG dropped")
    assert is_long(first_revision(site, "dropped"))


def test_upgraded_cluster_suspects_every_name_that_may_have_had_a_store():
    old = Catalogue(settings={f"kept:{spared.SETTING}": spared.ALL}, drops={"dropped": 5})

    def short_names(catalogue, has_cluster_id=True):
        raised = long_revisions.with_first_list(catalogue, has_cluster_id)
        return [name for name in ("kept", "dropped", "new") if long_revisions.is_short(raised, name)]

    assert short_names(old) == ["new"]
    assert short_names(old, has_cluster_id=False) == ["kept", "dropped", "new"]
    assert short_names(replace(old, version=RESTORED_VERSION)) == []
    assert short_names(replace(old, writes=WriteState(promoted_ms=1))) == []
