"""Measurement of failure detectors in virtual time. The entry point is `measure`."""

from comity.measure.detectors.links import Links
from comity.measure.detectors.measure import (
    SIZES,
    FalsePositives,
    Quantiles,
    Row,
    detections,
    false_positives,
    measure,
    traffic,
)
from comity.measure.detectors.report import markdown, plot
from comity.measure.detectors.scenarios import CONTENDERS, CRASH, LOSS, PAUSES, SLOW, Contender, Scenario
from comity.measure.detectors.world import DetectorCluster, StatusChange

__all__ = [
    "CONTENDERS",
    "CRASH",
    "LOSS",
    "PAUSES",
    "SIZES",
    "SLOW",
    "Contender",
    "DetectorCluster",
    "FalsePositives",
    "Links",
    "Quantiles",
    "Row",
    "Scenario",
    "StatusChange",
    "detections",
    "false_positives",
    "markdown",
    "measure",
    "plot",
    "traffic",
]
