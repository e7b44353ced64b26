"""Simulation profiles for chain replication."""

from comity.replica.sim_profiles import SimProfile

TRIALS = (
    SimProfile(kin=("chain", "raft", "primary-backup")),
    SimProfile().but("registers", registers=(("set", 45), ("get", 55)), counters=False, keys=2),
    SimProfile(options={"reads": "lease"}).but(
        "many-keys", registers=(("set", 45), ("get", 55)), counters=False, keys=16
    ),
)
"""The configurations in which the simulator tests this protocol."""
