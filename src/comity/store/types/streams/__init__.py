"""Streams: one B-tree of entries by ID, and a second for the pending entries of consumer groups."""

from comity.store.types.streams import entries, groups, pending, xinfo

COMMANDS = (*entries.COMMANDS, *groups.COMMANDS, *pending.COMMANDS, *xinfo.COMMANDS)

__all__ = ["COMMANDS"]
