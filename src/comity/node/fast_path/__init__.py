"""The fast path: handles the most frequent events of a stable Raft group in one step, without a turn."""

from comity.node.fast_path.entry import FastPath

__all__ = ["FastPath"]
