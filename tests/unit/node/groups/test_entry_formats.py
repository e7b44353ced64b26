"""A log entry names the cluster format only once format 8 is in force."""

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.formats.versions import FLOOR, SUPPORTED, Formats
from comity.store.old_formats import WITH_ENGINES
from comity.store.payloads.batches import encode_proposal


def test_entry_before_format_8_has_two_fields():
    assert msgspec.msgpack.decode(encode_proposal(5, [b"batch"], WITH_ENGINES)) == [5, [b"batch"]]


@pytest.mark.parametrize("newest", [FLOOR, SUPPORTED.newest])
def test_every_replica_applies_an_entry_in_the_format_of_the_cluster(newest):
    cluster = Cluster(3, formats=Formats(SUPPORTED.oldest, newest))
    cluster.elect()
    cluster.run(500)
    assert cluster.call(1, ("SET", "key", "value")) == b"+OK\r\n"
    cluster.run(500)
    assert {host.router.default.machine.context.format for host in cluster.hosts.values()} == {newest}
