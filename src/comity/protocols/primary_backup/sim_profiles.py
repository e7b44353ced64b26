"""Simulation profiles for primary-backup replication."""

from comity.replica.sim_profiles import UPDATES, SimProfile

ASYNC = SimProfile(
    name="async",
    options={"mode": "async"},
    bounds={"loss_entries": 100},
    registers=UPDATES,
    loses=True,
)

TRIALS = (
    SimProfile(kin=("primary-backup", "chain", "raft")),
    ASYNC,
    ASYNC.but("loss", bounds={"loss_entries": 2}, totals=True),
    SimProfile().but("registers", registers=(("set", 45), ("get", 55)), counters=False, keys=2),
)
"""The simulation profiles of this protocol."""
