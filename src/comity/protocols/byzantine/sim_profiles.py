"""Simulation profiles and diagram styles for Tendermint."""

from __future__ import annotations

from comity.replica.sim_profiles import DiagramStyle, SimProfile

TRIALS = (SimProfile(special=True),)

DRAWN = (
    DiagramStyle("proposal", "#2563eb", ("Proposal",)),
    DiagramStyle("vote", "#d97706", ("Vote",)),
    DiagramStyle("certificate", "#059669", ("Certificate",)),
)
