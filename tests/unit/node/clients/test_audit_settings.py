"""What `comity-audit-commands` selects, and what `comity-audit-failure` rejects."""

import pytest
from msgspec.structs import replace
from tests.support.memory_cluster import Cluster

from comity.node.clients.audit import AUDIT_UNAVAILABLE, COMMAND


class Audited(Cluster):
    def __init__(self, setting, value):
        self.records = []
        super().__init__(1)
        self.elect()
        assert self.call(1, ("CONFIG", "SET", setting, value)) == b"+OK\r\n"

    def configured(self, config):
        return replace(config, audit=True)

    def turned(self, node, turn):
        self.records += [line.what for line in turn.audit if line.kind == COMMAND]


@pytest.mark.parametrize(
    ("selection", "keys"), [("@write=a* @write=b*", "ab"), ("set=a* @write=c*", "ac"), ("set set=a*", "abc")]
)
def test_key_may_match_any_pattern(selection, keys):
    cluster = Audited("comity-audit-commands", selection)
    for key in "abc":
        cluster.call(1, ("SET", key, "1"))
    assert cluster.records == [f"set {key}" for key in keys]


def test_matching_keys_come_first_only_in_a_record_that_is_cut():
    cluster = Audited("comity-audit-commands", "del=orders:*")
    cluster.call(1, ("DEL", "other", "orders:1"))
    cluster.call(1, ("DEL", *(f"other:{n}" for n in range(80)), "orders:1"))
    short, long = cluster.records
    assert short == "del other orders:1"
    assert long.startswith("del orders:1 other:0 other:1 ")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "is_rejected"),
    [(command, True) for command in ("GET a", "SET a 1", "ACL SETUSER app", "KEYSPACE CREATE k")]
    + [(command, False) for command in ("PING", "AUTH default x", "INFO", "PUBLISH a b", "CONFIG GET port")],
)
def test_refuse_rejects_data_and_administrative_commands(command, is_rejected):
    cluster = Audited("comity-audit-failure", "refuse")
    cluster.hosts[1].clients.audit.on_stalled("the disk is stalled")
    assert (cluster.call(1, tuple(command.split())) == AUDIT_UNAVAILABLE) == is_rejected
