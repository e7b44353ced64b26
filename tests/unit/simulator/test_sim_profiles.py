"""Simulation profiles: defaults derived from the protocol, overridden by its `sim_profiles.py`."""

from comity.protocols import load
from comity.replica.sim_profiles import OVERWRITES, UPDATES, SimProfile
from comity.simulator.sim_profiles import TRIALS, VARIANTS, with_defaults


def test_profile_defaults_follow_from_protocol_type() -> None:
    usual = {name: with_defaults(protocol, SimProfile()) for name, protocol in load().items()}
    assert usual["chain"].runs_full_workload
    assert usual["chain"].levels.count("linearizable") == 3
    assert (usual["paxos"].registers, usual["paxos"].counters) == (UPDATES, True)
    assert (usual["quorum"].registers, usual["quorum"].counters) == (OVERWRITES, False)
    assert usual["gossip"].levels == ("causal",)


def test_variant_overrides_only_declared_fields_and_is_not_run_by_default() -> None:
    usual, special = TRIALS["quorum"], VARIANTS["quorum-many-keys"]
    assert (usual.keys, special.keys) == (4, 20)
    assert special.registers == usual.registers
    assert special.name not in TRIALS


def test_create_command_includes_loss_bound_options() -> None:
    words = TRIALS["primary-backup-async"].create_command("k", {"loss_entries": 7}, 3)
    assert words[:3] == ["KEYSPACE", "CREATE", "k"]
    assert words[-8:] == ["REPLICAS", "3", "OPTION", "loss_entries", "7", "OPTION", "mode", "async"]
