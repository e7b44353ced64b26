"""Simulation profiles and diagram styles for gossip replication."""

from comity.replica.sim_profiles import DiagramStyle, SimProfile

CAUSAL_PROFILE = SimProfile(levels=("causal",))
"""The base of the profiles whose clients all use the causal level."""

TRIALS = (
    SimProfile(levels=("causal", "causal", "session", "eventual"), kin=("gossip", "raft")),
    SimProfile().but("sessions", levels=("causal", "causal", "session"), totals=True, moves=0.3),
    CAUSAL_PROFILE.but("causes", counters=False),
    CAUSAL_PROFILE.but("joins", counters=False, shared=16),
    CAUSAL_PROFILE.but("departures", removals=True, keys=150),
    CAUSAL_PROFILE.but("removals", removals=True, keys=30),
)
"""The configurations in which the simulator tests this protocol."""

DRAWN = (DiagramStyle("gossip", "#d6336c", ("Gossip", "StagingGossip", "EmptyGossip")),)
"""The label and colour of each kind of message in the simulator's diagrams."""
