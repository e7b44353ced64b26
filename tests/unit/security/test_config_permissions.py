"""An ACL rule that denies CONFIG SET denies every other way to change a setting."""

import pytest
from tests.support.acl_cluster import AclCluster

CHANGES = [("SET", "timeout", 300), ("SETON", 1, "timeout", 400), ("RESET", 1, "timeout"), ("UNDO", 1)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("rules", "denied"),
    [
        ("+@all -config|set", {"SET", "SETON", "RESET", "UNDO"}),
        ("-@all +config -config|set", {"SET", "SETON", "RESET", "UNDO"}),
        ("+@all -config|set +config|undo", {"SET", "SETON", "RESET"}),
        ("+@all -config|set +config|set", set()),
        ("-@all +config|get +config|seton", {"SET", "RESET", "UNDO"}),
    ],
)
def test_denying_config_set_denies_the_other_changes_unless_a_later_rule_allows_them(rules, denied):
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", *rules.split())
    assert {change[0] for change in CHANGES if cluster.denies("CONFIG", *change)} == denied
    assert not cluster.denies("CONFIG", "GET", "timeout")
