"""Promises of members to their primary (as in PacificA, Lin et al. 2008): to let nothing be committed
without it."""

from __future__ import annotations

from collections.abc import Iterable

from comity.protocols.primary_backup.options import LEASE, PrimaryBackupOptions
from comity.replica import NodeId
from comity.replica.logged import LONG_AGO_NS

MAX_PROMISES = 64


class Leases:
    """What this replica has promised, kept across views and restarts."""

    def __init__(self, options: PrimaryBackupOptions) -> None:
        self.lease_ns = options.lease_ns if options.reads == LEASE else 0
        self.until_ns: dict[NodeId, int] = {}
        """A primary that was confirmed -> until when nothing may be committed without it."""
        self.restart_ns = LONG_AGO_NS
        """The same for promises of an earlier life, to whomever they were made."""

    def restart(self, now_ns: int) -> None:
        """An earlier life may have promised something just now."""
        if self.lease_ns:
            self.restart_ns = now_ns + self.lease_ns

    def give(self, now_ns: int, primary: NodeId) -> None:
        """A round is about to be confirmed."""
        if self.lease_ns:
            if len(self.until_ns) >= MAX_PROMISES:
                self.until_ns = {node: until for node, until in self.until_ns.items() if until > now_ns}
            self.until_ns[primary] = now_ns + self.lease_ns

    def bind_until_ns(self, members: Iterable[NodeId]) -> int:
        """As primary: when the last promise ends that was made to a primary without whom these members can
        commit. One that is a member must acknowledge, and by then has given up its lease."""
        others = [until_ns for node, until_ns in self.until_ns.items() if node not in members]
        return max([self.restart_ns, *others])
