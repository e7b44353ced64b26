"""Reports what a search index of Redis or Valkey has that an import does not copy."""

from __future__ import annotations

from comity.ops.importer.indexes.spec import UNLISTED, Indexes, index_label
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target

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
        for (database, index), spec in indexes.items():
            if self._target.database_for(database) is None or isinstance(spec, str):
                continue
            if b"TEXT" in spec.arguments:
                unknown.add("phonetic matching")  # No command reports PHONETIC.
            if spec.aliases is None:
                unknown.add("aliases")  # Redis lists them from 8.10 on.
            if is_error(reply := servers.call(servers.masters[0], database, (b"FT.SYNDUMP", index))):
                unknown.add("synonyms")
            elif reply:
                names = [each.decode(errors="replace") for each in reply if isinstance(each, bytes)]
                label = b"synonyms of %b" % index_label((database, index))
                rejected[label] = f"synonyms are not supported, such as {', '.join(names[:SHOWN_NAMES])}"
        for label in self._rejected:
            report.withdraw_rejection(NO_DATABASE, label)
        for label, reason in rejected.items():
            report.reject(NO_DATABASE, label, reason)
        self._rejected, report.unlisted_search_features = rejected, sorted(unknown)
