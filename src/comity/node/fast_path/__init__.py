"""The fast path: handles the most frequent events of a stable Raft group in one step, without a turn."""

from comity.node.fast_path.entry import FastPath
from comity.node.fast_path.output import CollectedOutput, StepOutput

__all__ = ["CollectedOutput", "FastPath", "StepOutput"]
