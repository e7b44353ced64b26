"""Reports what a search index of Redis or Valkey has beyond its definition. An import copies none of it."""

from __future__ import annotations

from comity.ops.importer.indexes.copier import UNLISTED, Indexes, index_label
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target

LISTINGS = {"aliases": b"FT.ALIASLIST", "synonyms": b"FT.SYNDUMP"}
"""The commands that list them. Redis has the first from 8.10 on, and no command reports PHONETIC."""
SHOWN_NAMES = 5


class IndexExtras:
    """Rejects what the source lists, and warns of what it cannot list."""

    def __init__(self, servers: SourceServers, target: Target) -> None:
        self._servers, self._target = servers, target
        self._rejected: dict[bytes, str] = {}

    def report(self, indexes: Indexes) -> None:
        """Ask the source about its indexes, and replace the earlier findings."""
        servers, report = self._servers, self._target.report
        if servers.is_comity or UNLISTED in indexes:
            return
        rejected, unknown = {}, set()
        for (database, index), arguments in indexes.items():
            if self._target.database_for(database) is None:
                continue
            if not isinstance(arguments, str) and b"TEXT" in arguments:
                unknown.add("phonetic matching")
            for what, command in LISTINGS.items():
                if is_error(reply := servers.call(servers.masters[0], database, (command, index))):
                    unknown.add(what)
                elif reply:
                    names = [each.decode(errors="replace") for each in reply if isinstance(each, bytes)]
                    label = b"%b of %b" % (what.encode(), index_label((database, index)))
                    rejected[label] = f"{what} are not supported, such as {', '.join(names[:SHOWN_NAMES])}"
        for label in self._rejected:
            report.withdraw_rejection(NO_DATABASE, label)
        for label, reason in rejected.items():
            report.reject(NO_DATABASE, label, reason)
        self._rejected, report.unlisted_search_features = rejected, sorted(unknown)
