"""Server settings: precedence, units and validation."""

from pathlib import Path

import pytest

from comity.node.host import Host
from comity.node.storage.wal import WriteAheadLog
from comity.protocols import load as load_protocols
from comity.server.config import load
from comity.server.errors import SettingsError
from comity.store.engines.memory import MemoryEngine


def test_flag_overrides_environment_which_overrides_file(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(
        'redis = "a:1"\npeer = "a:2"\nadmin = "a:3"\n[bounds]\nconnections = 1\nbatch_commands = 7\n'
    )
    settings = load(
        str(file),
        {"redis": "c:1", "peer": None, "insecure": True},
        {"COMITY_REDIS": "b:1", "COMITY_PEER": "b:2", "COMITY_BOUNDS_CONNECTIONS": "2", "PATH": "/bin"},
    )
    assert (settings.redis, settings.peer, settings.admin) == ("c:1", "b:2", "a:3")
    bounds = settings.host_config("1").bounds
    assert (bounds.connections, bounds.batch_commands) == (2, 7)


def test_comity_url_variable_is_not_a_server_setting() -> None:
    assert load(None, {}, {"COMITY_URL": "redis://a:1", "COMITY_NODE": "2"}).node == 2


def test_the_environment_may_name_the_file(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text("node = 3\n")
    assert load(None, {}, {"COMITY_CONFIG": str(file)}).node == 3


@pytest.mark.parametrize(
    ("text", "value"),
    [("250ms", 250_000_000), ("2 s", 2_000_000_000), ("1.5s", 1_500_000_000), ("10us", 10_000), ("7", 7)],
)
def test_durations_take_units(text: str, value: int) -> None:
    settings = load(None, {"bounds": {"request_deadline_ns": text}}, {})
    assert settings.host_config("1").bounds.request_deadline_ns == value


@pytest.mark.parametrize(("text", "value"), [("64mb", 64 << 20), ("1GB", 1 << 30), ("5 kb", 5120), ("9b", 9)])
def test_sizes_take_units(text: str, value: int) -> None:
    settings = load(None, {"bounds": {"request_bytes": text}}, {})
    assert settings.host_config("1").bounds.request_bytes == value


@pytest.mark.parametrize(
    ("flags", "texts"),
    [
        ({"enginee": "memory"}, ("the command line", "'enginee'", "did you mean 'engine'")),
        ({"bounds": {"conections": 5}}, ("bounds.conections", "did you mean 'connections'")),
        ({"bounds": {"connections": "5mb"}}, ("bounds.connections", "whole number")),
        ({"bounds": 5}, ("bounds", "must be a table")),
        ({"raft": {"heartbeat": 5}}, ("raft.heartbeat", "did you mean 'heartbeat_ns'")),
        ({"raft": {"heartbeat_ns": 0}}, ("heartbeat_ns", "1 or more")),
        ({"cache_bytes": 1}, ("cache_bytes is 1", "1048576")),
        ({"admin": "x:0"}, ("admin", "'x:0' is not host:port")),
        ({"members": "1=a:1/b:2,1=c:3/d:4"}, ("duplicate node ID in members",)),
        ({"members": "x=a:1"}, ("'x=a:1' is not NODE=",)),
    ],
)
def test_invalid_setting_is_rejected_by_name(flags: dict[str, object], texts: tuple[str, ...]) -> None:
    with pytest.raises(SettingsError) as raised:
        load(None, flags, {}).host_config("1")
    assert raised.value.code == 2
    for text in texts:
        assert text in str(raised.value)


def test_options_of_raft_take_units_and_booleans() -> None:
    raft = load(None, {}, {"COMITY_RAFT_ELECTION_NS": "700ms", "COMITY_RAFT_LEASE_READS": "true"}).raft
    assert raft["election_ns"] == 700_000_000
    assert raft["lease_reads"] is True


def test_default_membership_is_self_unless_joining() -> None:
    alone = load(None, {"peer": "a:1", "redis": "b:2", "insecure": True}, {}).membership()
    assert [(member.node, member.peer, member.redis) for member in alone] == [(1, "a:1", "b:2")]
    assert load(None, {"joining": True}, {}).membership() == ()


def test_empty_admin_address_is_accepted() -> None:
    assert load(None, {"admin": ""}, {}).admin == ""


THREE = "1=a:1/a:2,2=b:1/b:2,3=c:1/c:2"


def test_restart_with_other_members_updates_addresses_but_not_membership() -> None:
    began = load(None, {"node": 1, "members": THREE}, {}).bootstrap()
    alone = load(None, {"node": 1, "peer": "new:1", "redis": "new:2", "insecure": True}, {}).with_bootstrap(
        began
    )
    assert alone.members == "1=new:1/new:2,2=b:1/b:2,3=c:1/c:2"
    more = load(None, {"node": 1, "members": "1=a:1/a:2,2=moved:1/moved:2,4=d:1/d:2"}, {}).with_bootstrap(
        began
    )
    assert more.members == "1=a:1/a:2,2=moved:1/moved:2,3=c:1/c:2"
    assert [member.node for member in more.host_config("1").members] == [1, 2, 3]


def test_joining_flag_is_needed_only_on_first_start() -> None:
    contacts = "1=a:1/a:2,2=b:1/b:2"
    began = load(None, {"node": 4, "joining": True, "members": contacts}, {}).bootstrap()
    again = load(None, {"node": 4, "members": contacts}, {})
    with pytest.raises(SettingsError, match="is not among the members"):
        again.host_config("1")
    assert again.with_bootstrap(began).host_config("1").joining
    assert load(None, {"node": 4}, {}).with_bootstrap(began).host_config("1").joining


def test_joining_node_health_shows_member_add_command() -> None:
    flags = {"node": 4, "joining": True, "members": "1=a:1", "peer": "here:7104", "redis": "here:7004"}
    flags["insecure"] = True
    config = load(None, flags, {}).host_config("1")
    host = Host(config, WriteAheadLog.recover([]), MemoryEngine(), load_protocols(), 1)
    assert host.default.health().endswith(": comity member add 4 here:7104 here:7004")


def test_admin_hosts_come_from_a_flag_a_variable_or_a_file(tmp_path) -> None:
    file = tmp_path / "comity.toml"
    file.write_text('admin_hosts = ["a.example", "b.example"]\n')
    for settings in (
        load(None, {"admin_hosts": "a.example, b.example"}, {}),
        load(None, {}, {"COMITY_ADMIN_HOSTS": "a.example,b.example,"}),
        load(str(file), {}, {}),
    ):
        assert settings.admin_hosts == ("a.example", "b.example")


@pytest.mark.parametrize("host", ["https://a.example", "a.example:443", "*.example", "*", "a b", [""], [1]])
def test_admin_hosts_that_are_not_host_names_are_rejected(host) -> None:
    with pytest.raises(SettingsError, match=r"^admin_hosts"):
        load(None, {"admin_hosts": host}, {})


@pytest.mark.parametrize(("name", "field"), [("join_token", "invitation"), ("cluster_key_file", "key_file")])
def test_a_renamed_setting_has_both_names(tmp_path: Path, name: str, field: str) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'{name} = "new"\n{field} = "old"\n')
    assert getattr(load(str(file), {}, {}), field) == "new"
    for variable in (name, field):
        environment = {f"COMITY_{variable.upper()}": "variable"}
        assert getattr(load(str(file), {}, environment), field) == "variable"
        assert getattr(load(str(file), {field: "flag"}, environment), field) == "flag"


def test_setting_one_raft_option_keeps_the_server_defaults_of_the_others() -> None:
    config = load(None, {}, {"COMITY_RAFT_ELECTION_NS": "700ms"}).host_config("1")
    assert config.keyspaces[0].options == {"eager_commit": False, "election_ns": 700_000_000}
