"""Streams: a tree of entries by id, and one of what was delivered to groups of consumers and not
acknowledged."""

from comity.store.types.streams import entries, groups, pending, xinfo

COMMANDS = (*entries.COMMANDS, *groups.COMMANDS, *pending.COMMANDS, *xinfo.COMMANDS)

__all__ = ["COMMANDS"]
