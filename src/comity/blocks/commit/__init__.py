"""Two-phase commit for the caller's own resources; see `comity manual library/two-phase-commit`.

The protocol is presumed abort (Mohan, Lindsay and Obermarck, "Transaction Management in the R* Distributed
Database Management System", 1986): only commits are recorded. `decisions.py` explains how recovery can run
beside a live coordinator.
"""

from comity.blocks.commit.cluster_log import ClusterDecisionLog
from comity.blocks.commit.coordinator import (
    Participant,
    Recovery,
    Transaction,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)
from comity.blocks.commit.database import DatabaseParticipant
from comity.blocks.commit.decisions import DecisionLogError
from comity.blocks.commit.file_log import FileDecisionLog

__all__ = [
    "ClusterDecisionLog",
    "DatabaseParticipant",
    "DecisionLogError",
    "FileDecisionLog",
    "Participant",
    "Recovery",
    "Transaction",
    "TransactionAbortedError",
    "TwoPhaseCoordinator",
]
