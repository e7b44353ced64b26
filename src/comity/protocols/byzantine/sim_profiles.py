"""Simulation profiles and diagram styles for Tendermint."""

from comity.replica.sim_profiles import DiagramStyle, SimProfile

TRIALS = (SimProfile(special=True),)
"""The configurations in which the simulator tests this protocol."""

DRAWN = (
    DiagramStyle("proposal", "#2563eb", ("Proposal",)),
    DiagramStyle("vote", "#d97706", ("Vote",)),
    DiagramStyle("certificate", "#059669", ("Certificate",)),
)
"""The label and colour of each kind of message in the simulator's diagrams."""
