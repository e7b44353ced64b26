"""Failure detectors, which estimate which nodes are alive and which are degraded.

`Detector` is the interface, implemented by fixed-timeout heartbeats, phi accrual, and SWIM with Lifeguard.
`GrayFailures` finds degraded nodes and links that these miss.
"""

from comity.detectors.detector import Detector, DetectorOutput, Status, Transition
from comity.detectors.gray import Finding, GrayFailures, Report
from comity.detectors.heartbeat import HeartbeatDetector
from comity.detectors.messages import CODEC, Update
from comity.detectors.options import PLAIN_SWIM, GrayOptions, HeartbeatOptions, PhiOptions, SwimOptions
from comity.detectors.phi import PhiDetector, phi_of
from comity.detectors.swim import Swim

__all__ = [
    "CODEC",
    "PLAIN_SWIM",
    "Detector",
    "DetectorOutput",
    "Finding",
    "GrayFailures",
    "GrayOptions",
    "HeartbeatDetector",
    "HeartbeatOptions",
    "PhiDetector",
    "PhiOptions",
    "Report",
    "Status",
    "Swim",
    "SwimOptions",
    "Transition",
    "Update",
    "phi_of",
]
