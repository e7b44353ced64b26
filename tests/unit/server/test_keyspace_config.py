"""Keyspaces configured by flags, environment variables and TOML tables."""

from pathlib import Path
from typing import Any

import pytest

from comity.keyspaces.creation import KeyspaceSpec
from comity.server.config import load
from comity.server.errors import SettingsError

FILE = """\
[keyspaces.carts]
replication = "gossip"
consistency = "causal"
replicas = 3

[keyspaces.carts.options]

[keyspaces.bulk]
replication = "primary-backup"

[keyspaces.bulk.options]
mode = "async"
loss_entries = 100

[keyspaces.plain]
"""


def wanted(file: Path | None, flags: dict[str, Any], environment: dict[str, str]) -> list[KeyspaceSpec]:
    return list(load(str(file) if file else None, flags, environment).host_config("1").wanted)


def test_config_file_defines_one_keyspace_per_table(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(FILE)
    assert wanted(file, {}, {}) == [
        KeyspaceSpec(name="carts", replication="gossip", level="causal", replicas=3),
        KeyspaceSpec(
            name="bulk", replication="primary-backup", options={"mode": "async", "loss_entries": "100"}
        ),
        KeyspaceSpec(name="plain"),
    ]


def test_flags_and_variables_name_protocol_and_level() -> None:
    expected = [
        KeyspaceSpec(name="carts", replication="gossip", level="causal"),
        KeyspaceSpec(name="chat", replication="chain"),
    ]
    assert wanted(None, {"keyspace": ["carts=gossip:causal", "chat=CHAIN"]}, {}) == expected
    assert wanted(None, {}, {"COMITY_KEYSPACE": "carts=gossip:causal, chat=chain"}) == expected


def test_flag_replaces_whole_definition_of_same_keyspace_only(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(FILE)
    found = wanted(file, {"keyspace": ["carts=chain"]}, {"COMITY_KEYSPACE": "carts=paxos,chat=chain"})
    assert [(spec.name, spec.replication, spec.level, spec.replicas) for spec in found] == [
        ("carts", "chain", "", 0),
        ("bulk", "primary-backup", "", 0),
        ("plain", "raft", "", 0),
        ("chat", "chain", "", 0),
    ]


def test_legacy_keyspaces_setting_still_defines_static_groups(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(FILE)
    config = load(str(file), {"keyspaces": "orders,stock"}, {}).host_config("1")
    assert [keyspace.name for keyspace in config.keyspaces] == ["default", "orders", "stock"]
    assert [spec.name for spec in config.wanted] == ["carts", "bulk", "plain"]
    with pytest.raises(SettingsError, match="duplicate keyspace name in: bulk, carts, carts"):
        load(str(file), {"keyspaces": "carts"}, {}).host_config("1")


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (["carts"], "keyspace 'carts' from the command line is not NAME=REPLICATION"),
        (["carts="], "is not NAME=REPLICATION"),
        (["=gossip"], "is not NAME=REPLICATION"),
        (["carts=gossip:"], "is not NAME=REPLICATION"),
        (["a=raft", "a=chain"], "the command line defines the keyspace 'a' twice"),
        (["a=nothing"], "unknown replication mode 'nothing'; choose one of: byzantine, chain, engine"),
        (["a=gossip:strong"], "unknown consistency level 'strong'"),
        (["a=gossip:linearizable"], "gossip is not linearizable: "),
        (["default=chain"], "the keyspace 'default' always exists"),
        (["a:b=chain"], "without ':'"),
        (5, "is 5; use NAME=REPLICATION"),
        ({"carts": "gossip"}, "keyspaces.carts from the command line is 'gossip'; it must be a table"),
        ({"carts": {"replicaton": "raft"}}, "unknown setting 'replicaton'; did you mean 'replication'?"),
        ({"carts": {"replication": 5}}, "replication is 5; it must be text"),
        ({"carts": {"consistency": True}}, "consistency is True; it must be text"),
        ({"carts": {"replicas": 0}}, "replicas is 0; it must be a number of nodes, 1 or more"),
        ({"carts": {"replicas": "three"}}, "replicas is 'three'; it must be a number"),
        ({"carts": {"options": 5}}, "options is 5; it must be a table"),
        ({"carts": {"options": {"r": [1]}}}, "option r is [1]; it must be text, a number or a boolean"),
        ({"carts": {"options": {"r": 1}}}, "raft has no option 'r'; valid options: "),
        (
            {"q": {"replication": "quorum", "replicas": 3, "options": {"r": 4, "n": 3}}},
            "configured keyspace 'q' is invalid: ",
        ),
    ],
)
def test_invalid_keyspace_setting_gives_one_line_error(value: object, error: str) -> None:
    with pytest.raises(SettingsError) as raised:
        load(None, {"keyspace": value}, {})
    assert error in str(raised.value)
    assert "\n" not in str(raised.value)


def test_boolean_options_are_converted_to_strings() -> None:
    value = {"fast": {"options": {"lease_reads": True, "pre-vote": False}}}
    assert wanted(None, {"keyspace": value}, {})[0].options == {"lease_reads": "true", "pre_vote": "false"}
