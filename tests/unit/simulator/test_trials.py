"""A protocol is tried without a word about it; what its folder says in `trials.py` comes first."""

from __future__ import annotations

from comity.protocols import load
from comity.replica.sim_profiles import OVERWRITES, UPDATES, SimProfile
from comity.simulator.sim_profiles import TRIALS, VARIANTS, with_defaults


def test_what_a_protocol_does_not_declare_follows_from_its_kind() -> None:
    usual = {name: with_defaults(protocol, SimProfile()) for name, protocol in load().items()}
    assert usual["chain"].log
    assert usual["chain"].levels.count("linearizable") == 3
    assert (usual["paxos"].registers, usual["paxos"].counters) == (UPDATES, True)
    assert (usual["quorum"].registers, usual["quorum"].counters) == (OVERWRITES, False)
    assert usual["gossip"].levels == ("causal",)


def test_special_trials_differ_in_what_they_say_and_are_run_by_name_only() -> None:
    usual, special = TRIALS["quorum"], VARIANTS["quorum-many-keys"]
    assert (usual.keys, special.keys) == (4, 20)
    assert special.registers == usual.registers
    assert special.name not in TRIALS


def test_a_keyspace_is_created_with_the_bounds_by_which_its_losses_are_judged() -> None:
    words = TRIALS["primary-backup-async"].create("k", {"loss_entries": 7}, 3)
    assert words[:3] == ["KEYSPACE", "CREATE", "k"]
    assert words[-8:] == ["REPLICAS", "3", "OPTION", "loss_entries", "7", "OPTION", "mode", "async"]
