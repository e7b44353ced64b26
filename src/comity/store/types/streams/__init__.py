"""Streams: one B-tree of entries by ID, and a second for the pending entries of consumer groups."""

from comity.store.types.streams import entries, groups, pending, references, xinfo

COMMANDS = (*entries.COMMANDS, *groups.COMMANDS, *pending.COMMANDS, *references.COMMANDS, *xinfo.COMMANDS)

__all__ = ["COMMANDS"]
