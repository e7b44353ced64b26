"""The cache of allowed commands never changes an ACL decision."""

import pytest
from tests.support.acl_cluster import AclCluster

from comity.store.command_table import find


@pytest.mark.parametrize("wrapper", [b"COMITY.AT eventual", b"CLIENT ONCE client 1"])
def test_allowed_wrapped_command_does_not_authorize_a_denied_one(wrapper):
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "~*", "&*", "+@all", "-getdel")
    permissions, words = cluster.hosts[1].access.users[b"app"], wrapper.split()
    assert permissions.denial(find(words[0]), [*words, b"INCR", b"key"]) is None
    assert permissions.denial(find(words[0]), [*words, b"GETDEL", b"key"]) is not None
