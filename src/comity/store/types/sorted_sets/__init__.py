"""Sorted sets: one B-tree from member to score, and a second in score order that provides ranks."""

from comity.store.types.sorted_sets import changes, combined, reads

COMMANDS = (*changes.COMMANDS, *reads.COMMANDS, *combined.COMMANDS)

__all__ = ["COMMANDS"]
