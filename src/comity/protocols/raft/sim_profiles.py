"""How simulations try a keyspace of Raft."""

from __future__ import annotations

from comity.replica.sim_profiles import SimProfile

TRIALS = (
    SimProfile(kin=("raft",)),
    SimProfile(kin=("raft", "chain", "primary-backup")).but("keyspace"),
    SimProfile(kin=("raft", "chain", "primary-backup")).but("transactions", transactions=True),
    # Quiet between any two commands, where few are asked a second.
    SimProfile().but("quiet", options={"heartbeat_ns": 20_000_000, "quiet_ns": 20_000_000}),
)
