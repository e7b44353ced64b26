"""Simulation profiles and diagram styles for CASPaxos."""

from comity.replica.sim_profiles import DiagramStyle, SimProfile

DEFAULT_PROFILE = SimProfile(converges=False, kin=("paxos", "raft", "chain", "primary-backup"))
"""The default profile, of which the others are variations."""

TRIALS = (
    DEFAULT_PROFILE,
    DEFAULT_PROFILE.but(
        "one-key", registers=(("set", 34), ("get", 50), ("getset", 10), ("del", 6)), counters=False, keys=1
    ),
    DEFAULT_PROFILE.but(
        "removals",
        registers=(("set", 24), ("get", 34), ("setnx", 6), ("getset", 6), ("del", 30)),
        counters=False,
        keys=1,
    ),
    DEFAULT_PROFILE.but("sessions", levels=("session",)),
)
"""The simulation profiles of this protocol."""

DRAWN = (
    DiagramStyle("ask", "#d6336c", ("Asks",)),
    DiagramStyle("answer", "#4263eb", ("Answers",)),
)
"""How diagrams draw each kind of message."""
