"""The settings of `comity serve --backend`."""

import pytest

from comity.keyspaces.backends.shared import space_name
from comity.server.backend_config import REJECTED_SETTINGS
from comity.server.config import ServerConfig, load
from comity.server.errors import SettingsError

URL = "postgresql://app@localhost/shop"
ACCEPTED = """
    node cluster data engine redis peer admin admin_hosts key_browser members key_file secrets tls insecure
    audit labels cluster_port replica_port sentinel_port sentinel_master sentinel_without_password log_level
    log_format stop_timeout_s memory_bytes cache_bytes block_cache_bytes vector_cache_bytes reserve_bytes
    bounds raft backend backend_connections set
"""


def test_every_startup_setting_is_accepted_or_rejected_on_purpose():
    assert sorted([*ACCEPTED.split(), *REJECTED_SETTINGS]) == sorted(ServerConfig.__struct_fields__)


def test_names_of_stored_namespaces_never_change():
    assert space_name("comity", 3) == "shared-fa9e9cb1e071845c8c93-3"


def test_runtime_settings_come_from_flags_then_variables_then_the_file(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text("[set]\ntimeout = 1\ntcp-keepalive = 1\ncomity-short-deadlines = true\n")
    variables = {"COMITY_BACKEND": URL, "COMITY_SET_TIMEOUT": "2", "COMITY_SET_TCP_KEEPALIVE": "2"}
    settings = load(str(file), {"set": ["timeout=3m"]}, variables)
    assert settings.set == {"timeout": "180", "tcp-keepalive": "2", "comity-short-deadlines": "yes"}


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"backend": ""}, "must look like"),
        ({"backend": "postgresql://app:x@hunter2@localhost/shop"}, "percent-encode"),
        ({"backend": "postgresql://app:hunter2"}, "must look like"),
        ({"backend": None, "set": ["timeout=1"]}, "set requires backend"),
        ({"redis": "0.0.0.0:6379"}, "TLS is not required"),
        ({"backend_connections": 0}, "use 1 to 8"),
        ({"backend_connections": 9}, "use 1 to 8"),
        ({"backend_connections": "few"}, "backend_connections"),
        ({"engine": "rocksdb"}, "engine cannot be used"),
        ({"members": "1=localhost:1,2=localhost:2"}, "members cannot be used"),
        ({"invitation": "hunter2"}, "join_token cannot be used"),
        ({"keyspace": ["carts=raft"]}, "keyspace cannot be used"),
        ({"keyspaces": "carts"}, "keyspaces cannot be used"),
        ({"encryption_key": "env:KEY"}, "would not encrypt"),
        ({"set": [":db1:maxmemory=1gb"]}, "no effect"),
        ({"set": ["requirepass="]}, "not empty"),
        ({"set": ["requirepas=hunter2"]}, "did you mean 'requirepass'"),
        ({"set": ["requirepass=hunter2"], "secrets": "node-1"}, "users.acl"),
        ({"set": ["requirepass=hunter2"], "redis": "0.0.0.0:6379"}, "COMITY_INSECURE"),
        ({"requirepass": "hunter2"}, "COMITY_SET_REQUIREPASS"),
        ({"outage": "wait"}, "COMITY_SET_COMITY_OUTAGE"),
        ({"set": ["timeout=soon"]}, "set.timeout from the command line is invalid"),
        ({"set": ["timeout"]}, "NAME=VALUE"),
    ],
)
def test_unsuitable_setting_is_rejected_without_showing_a_secret(flags, message):
    with pytest.raises(SettingsError, match=message) as caught:
        load(None, {"backend": URL, **flags}, {})
    assert "hunter2" not in str(caught.value)
