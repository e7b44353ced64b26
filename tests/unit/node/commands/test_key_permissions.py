"""Every COMITY command in the table either obeys key permissions, or is known to need none."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.store.command_table import TABLE

SHOW_VALUES = {"SIBLINGS": "k:a", "AT": "eventual GET k:a", "CHANGES": "k 0", "BACKUP": "x", "DIGEST": "k"}
SHOW_METADATA = {"RANGE": "k:a k:z", "LASTID": "k:a"}
AUTHORIZED_BY_CHARTER = {"SIGNED", "CHARTER"}
ONLY_WRITE = ("RESTORE", "LEASE")
WITHOUT_KEYS = {
    *("CLUSTER", "CONSISTENCY", "DESTRUCTIVE", "EVENTS", "FINALIZE", "PIN", "QUORUM", "RESETCLOCK", "ROUTES"),
    *("IDENTIFY", "SCOPE", "SCRUB", "SESSION", "SPANS", "STATUS", "TOKEN", "TRACE", "VERDICT", "WRITES"),
    "CLUSTERID",
}


def test_every_comity_command_is_classified():
    table = {name[7:].decode(): entry for name, entry in TABLE.items() if name.startswith(b"COMITY.")}
    public = {name for name, entry in table.items() if "internal" not in entry.flags}
    assert public == {*SHOW_VALUES, *SHOW_METADATA, *AUTHORIZED_BY_CHARTER, *WITHOUT_KEYS, *ONLY_WRITE}
    assert not any(table[name].first_key for name in WITHOUT_KEYS)


@pytest.mark.parametrize(
    ("rule", "denied"), [("%W~*", SHOW_VALUES), ("~other:*", SHOW_VALUES | SHOW_METADATA), ("%R~*", {})]
)
def test_comity_commands_obey_key_permissions(rule, denied):
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("ACL", "SETUSER", "user", "on", "nopass", rule, "+@all"))
    connection = cluster.connect(1)
    cluster.send(1, connection, ("AUTH", "user", "any"))
    for name, args in (SHOW_VALUES | SHOW_METADATA).items():
        cluster.send(1, connection, (f"COMITY.{name}", *args.split()))
        cluster.run(50)
        assert (b"-NOPERM" in cluster.received(1, connection)) == (name in denied), name
