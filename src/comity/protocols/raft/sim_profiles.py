"""Simulation profiles for Raft."""

from comity.replica.sim_profiles import SimProfile

TRIALS = (
    SimProfile(kin=("raft",)),
    SimProfile(kin=("raft", "chain", "primary-backup")).but("keyspace"),
    SimProfile(kin=("raft", "chain", "primary-backup")).but("transactions", transactions=True),
    # With so short an idle time, the group quiesces between commands at low request rates.
    SimProfile().but("quiet", options={"heartbeat_ns": 20_000_000, "quiet_ns": 20_000_000}),
)
