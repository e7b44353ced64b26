"""Measurement of failure detectors in virtual time. The entry point is `measure`."""

from comity.measure.detectors.links import Links
from comity.measure.detectors.measure import (
    SIZES,
    Quantiles,
    Row,
    Wrong,
    detections,
    measure,
    mistakes,
    traffic,
)
from comity.measure.detectors.report import markdown, plot
from comity.measure.detectors.scenarios import CONTENDERS, CRASH, LOSS, PAUSES, SLOW, Contender, Scenario
from comity.measure.detectors.world import Seen, World

__all__ = [
    "CONTENDERS",
    "CRASH",
    "LOSS",
    "PAUSES",
    "SIZES",
    "SLOW",
    "Contender",
    "Links",
    "Quantiles",
    "Row",
    "Scenario",
    "Seen",
    "World",
    "Wrong",
    "detections",
    "markdown",
    "measure",
    "mistakes",
    "plot",
    "traffic",
]
