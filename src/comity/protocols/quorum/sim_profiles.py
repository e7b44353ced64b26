"""Simulation profiles and diagram styles for quorum replication."""

from comity.replica.sim_profiles import DiagramStyle, SimProfile

REMOVALS = (("set", 30), ("get", 35), ("delete", 35))
"""A mix of operations with many deletes, as (operation, weight) pairs."""

ONCE = SimProfile(level="eventual", levels=("linearizable",), registers=(("set", 100),), keys=1_000_000_000)
"""A profile that writes each key once and reads it at the end. No write is overwritten, so even an eventually
consistent keyspace must lose none.
"""

TRIALS = (
    SimProfile(kin=("quorum", "paxos", "raft", "chain", "primary-backup")),
    SimProfile(name="eventual", level="eventual", options={"r": 1, "w": 1}, kin=("quorum", "raft", "gossip")),
    SimProfile().but("one-key", keys=1),
    SimProfile().but("many-keys", keys=20),
    SimProfile().but("removals", registers=REMOVALS, keys=2),
    SimProfile().but("churned", registers=REMOVALS, keys=30),
    # With partial replication the nodes hold different keys, so their stores cannot be compared.
    SimProfile().but("moved", keys=20, converges=False),
    SimProfile().but("sessions", level="session", moves=0.3),
    ONCE.but("kept"),
    ONCE.but("handed", converges=False),
)
"""The simulation profiles of this protocol."""

DRAWN = (
    DiagramStyle("request", "#d6336c", ("Turn",)),
    DiagramStyle("repair", "#0c8599", ("Compare", "Differ", "Listing", "Missing", "Push", "Agreed")),
    DiagramStyle("ping", "#adb5bd", ("Ping", "Pong")),
)
"""How diagrams draw each kind of message."""
