"""Keyspace explanations are complete, fit a terminal, and agree between text and JSON."""

import json
from typing import Any

import msgspec
import pytest

from comity.keyspaces.catalogue import KeyspaceError
from comity.keyspaces.command_support import KEY_BY_KEY, possible_commands
from comity.keyspaces.explain import as_text, explain
from comity.keyspaces.options import LEVELS, checked_options, chosen_level, find_protocol
from comity.protocols import load
from comity.store.command_table import TABLE, names_with_flag
from comity.store.crdt.commands import rejection

PROTOCOLS = load()
KINDS: dict[str, tuple[str, dict[str, str]]] = {
    "raft": ("raft", {}),
    "raft by lease": ("raft", {"lease_reads": "true"}),
    "paxos": ("paxos", {}),
    "primary-backup": ("primary-backup", {}),
    "primary-backup async": ("primary-backup", {"mode": "async", "loss_bytes": "4096"}),
    "chain": ("chain", {}),
    "quorum": ("quorum", {}),
    "quorum 1 and 1": ("quorum", {"r": "1", "w": "1"}),
    "quorum sloppy": ("quorum", {"n": "3", "sloppy": "true"}),
    "quorum siblings": ("quorum", {"conflicts": "siblings"}),
    "gossip": ("gossip", {}),
}
kinds = pytest.mark.parametrize("kind", KINDS)


def explained(kind: str, replicas: int = 3, level: str | None = None, voters: int = 0) -> dict[str, Any]:
    name, words = KINDS[kind]
    protocol = PROTOCOLS[name]
    options = checked_options(protocol, words)
    given = chosen_level(protocol, options, replicas, level)
    return explain("carts", protocol, options, given, replicas, voters)


def flat(text: str) -> str:
    """Collapse all whitespace to single spaces."""
    return " ".join(text.split())


@pytest.mark.slow_after_first
@kinds
@pytest.mark.parametrize("replicas", [1, 2, 3, 4, 5])
def test_explanation_is_json_and_fits_a_terminal(kind: str, replicas: int) -> None:
    for level in explained(kind, replicas)["levels"]:
        found = explained(kind, replicas, level)
        assert json.loads(json.dumps(found)) == found
        text = as_text(found)
        assert text.endswith("\n")
        assert max(map(len, text.splitlines())) <= 76
        assert text == as_text(json.loads(json.dumps(found))), "a program can print what it was sent"


@pytest.mark.slow_after_first
@kinds
@pytest.mark.parametrize("replicas", [1, 3, 5])
def test_text_starts_with_a_summary_of_at_most_ten_lines(kind: str, replicas: int) -> None:
    for level in explained(kind, replicas)["levels"]:
        found = {**explained(kind, replicas, level), "ineffective_settings": ["maxmemory has no effect"]}
        summary, separator, _ = as_text(found).partition("\n\ndetails\n")
        assert separator
        assert len(summary.splitlines()) <= 10
        assert "warnings 1 about settings that have no effect" in flat(summary)


@pytest.mark.parametrize(
    ("kind", "level", "says"),
    [
        ("raft", None, "reads always see the latest acknowledged write"),
        ("raft", None, "durability acknowledged writes survive crashes and partitions"),
        ("raft", None, "availability tolerates 1 crashed replica"),
        ("raft", None, "minority side: reads and writes rejected"),
        ("raft", None, "commands all data commands are supported"),
        ("raft", "session", "reads may be stale"),
        ("raft", "session", "minority side: reads served, writes rejected"),
        ("primary-backup async", None, "minority side: reads served, writes sometimes served"),
        ("gossip", None, "durability acknowledged writes can be lost or overwritten"),
        ("gossip", None, "not supported"),
    ],
)
def test_summary_states_the_main_guarantees(kind: str, level: str | None, says: str) -> None:
    assert says in flat(as_text(explained(kind, 3, level)).partition("\n\n")[0])


@kinds
def test_text_matches_json(kind: str) -> None:
    found = explained(kind)
    text = flat(as_text(found))
    assert f"keyspace carts: {found['replication']}, {found['level']}, 3 replicas" in text
    for part in (
        found["pacelc"],
        found["reason"],
        found["loss"]["text"],
        found["staleness"],
        found["clocks"],
    ):
        assert part in text
    for side in ("minority", "majority"):
        assert found[side][1:] in text
    for level in LEVELS:
        if level in found["levels"]:
            assert f"{level} reads {found['at'][level]['reads']}" in text
        else:
            assert f"{level} not supported: {found['refusals'][level]}" in text
    for name in (*found["commands"]["possible"], *found["options"]):
        assert name in text


@kinds
def test_every_data_command_is_listed_as_supported_limited_or_rejected(kind: str) -> None:
    commands = explained(kind)["commands"]
    listed = list(commands["possible"])
    for group in (*commands["limited"], *commands["refused"]):
        assert group["reason"]
        listed += group["names"]
    assert len(set(listed)) == len(listed)
    on_data = {each.title for each in TABLE.values() if each.first_key and "connection" not in each.flags}
    listed = [name for name in listed if " with " not in name]
    assert on_data | {"MULTI", "EXEC", "WATCH"} == set(listed)


def refused(kind: str) -> dict[str, str]:
    groups = explained(kind)["commands"]["refused"]
    return {name: group["reason"] for group in groups for name in group["names"]}


def test_log_replicated_modes_support_every_command() -> None:
    for kind in ("raft", "primary-backup", "primary-backup async", "chain"):
        assert not refused(kind)


def test_paxos_supports_only_single_key_commands() -> None:
    found = set(refused("paxos"))
    assert {"RENAME", "RENAMENX", "COPY", "MULTI", "EXEC", "WATCH", "SUNIONSTORE", "LMOVE", "EVAL"} <= found
    assert not {"SET", "INCR", "SADD", "ZADD", "LPOP", "HSET"} & found


def test_quorum_rejects_read_modify_write_commands() -> None:
    found = refused("quorum")
    assert {"INCR", "APPEND", "SETNX", "GETSET", "EXPIRE"} <= set(found)
    assert "SET with NX, XX, IFEQ, IFNE, IFDEQ, IFDNE, GET or KEEPTTL" in found
    assert not {"SET", "GET", "DEL", "TTL"} & set(found)


def test_gossip_supports_counters_but_not_conditional_writes() -> None:
    found = refused("gossip")
    assert {"SETNX", "APPEND", "SET with NX, XX, IFEQ, IFNE, IFDEQ or IFDNE"} <= set(found)
    assert not {"INCR", "SET", "EXPIRE"} & set(found)
    for name in found:
        if name.encode() in TABLE and name not in {"MULTI", "EXEC", "WATCH"}:
            assert rejection(name.encode()) is not None


def test_per_key_command_list_matches_command_table() -> None:
    assert {name.upper().encode() for name in KEY_BY_KEY} == names_with_flag("per_key")


def test_linearizable_paxos_limits_multi_key_commands_to_one_key() -> None:
    limited = dict(possible_commands(PROTOCOLS["paxos"], "linearizable").limited)
    assert {"MGET", "MSET", "DEL", "BLPOP", "XREAD", "SUNION"} <= set().union(*limited.values())
    assert all("one key at a time" in reason for reason in limited)
    weaker = dict(possible_commands(PROTOCOLS["paxos"], "session").limited)
    assert [names for reason, names in weaker.items() if "one key at a time" not in reason] == [
        ("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"),
        ("MSET",),
    ]


# -- PACELC classes


def test_pacelc_class_of_each_mode() -> None:
    classes = {kind: explained(kind)["pacelc"] for kind in KINDS}
    assert classes == {
        "raft": "PC/EC",
        "raft by lease": "PC/EC",
        "paxos": "PC/EC",
        "primary-backup": "PC/EC",
        "primary-backup async": "PA/EL",
        "chain": "PC/EC",
        "quorum": "PC/EC",
        "quorum 1 and 1": "PA/EL",
        "quorum sloppy": "PC/EL",
        "quorum siblings": "PC/EL",
        "gossip": "PA/EL",
    }


def test_raft_session_reads_are_available_while_writes_stay_consistent() -> None:
    found = explained("raft", 3, "session")
    assert found["at"]["session"]["reads"] == "PA/EL"
    assert found["at"]["session"]["writes"] == "PC/EC"
    assert found["at"]["session"]["minority"] == {"reads": "yes", "writes": "no"}
    assert "However, session reads are PA/EL" in flat(as_text(found))


def test_quorum_session_writes_can_take_one_round_trip() -> None:
    found = explained("quorum")
    assert found["at"]["linearizable"]["write_round_trips"] == [2, 2]
    assert found["at"]["session"]["write_round_trips"] == [1, 2]
    assert found["at"]["session"]["writes"] == "PC/EL"


def test_chain_fault_tolerance_depends_on_metadata_group_size() -> None:
    assert explained("chain", 3)["crash_faults"] == 1, "the metadata group needs two of its three voters"
    assert explained("chain", 3, voters=5)["crash_faults"] == 2
    assert "which needs 3 of its 5 voters" in flat(as_text(explained("chain", 3, voters=5)))
    assert explained("raft", 3, voters=5)["crash_faults"] == 1
    assert explained("gossip", 3)["crash_faults"] == 2


# -- bad input


def test_protocol_without_guarantees_raises_with_hint() -> None:
    silent = msgspec.structs.replace(PROTOCOLS["raft"], promise=None)
    assert chosen_level(silent, {}, 3, "causal") == "causal"
    with pytest.raises(KeyspaceError, match="raft declares no guarantees: add a function promise"):
        explain("carts", silent, {}, "linearizable", 3)


def test_explaining_unsupported_level_raises() -> None:
    with pytest.raises(KeyspaceError, match="gossip is not linearizable with these options"):
        explain("carts", PROTOCOLS["gossip"], {}, "linearizable", 3)


@pytest.mark.parametrize(
    ("kind", "level", "says"),
    [
        ("gossip", "linearizable", r"gossip is not linearizable: .* Use raft.*Supported levels: causal"),
        ("quorum", "causal", r"quorum is not causal: each key is replicated independently"),
        ("raft", "strict", r"raft is not strict: unknown consistency level"),
    ],
)
def test_unsupported_level_is_rejected_with_alternatives(kind: str, level: str, says: str) -> None:
    with pytest.raises(KeyspaceError, match=says):
        explained(kind, 3, level)


def test_unknown_mode_or_option_is_rejected_with_valid_choices() -> None:
    with pytest.raises(
        KeyspaceError, match="unknown replication mode 'pax'; choose one of: byzantine, chain, "
    ):
        find_protocol(PROTOCOLS, "pax")
    with pytest.raises(KeyspaceError, match="quorum has no option 'rr'; valid options: n, r, w, "):
        checked_options(PROTOCOLS["quorum"], {"rr": "1"})
    with pytest.raises(
        KeyspaceError, match=r"invalid quorum options: Expected `int`, got `str` - at `\$\.n`"
    ):
        checked_options(PROTOCOLS["quorum"], {"n": "three"})
    with pytest.raises(KeyspaceError, match=r"r \(4\) is more than the n \(3\)"):
        checked_options(PROTOCOLS["quorum"], {"n": "3", "r": "4"})


@kinds
def test_zero_replicas_are_rejected(kind: str) -> None:
    with pytest.raises(KeyspaceError, match="replicas must be 1 or more, not 0"):
        explained(kind, 0)
