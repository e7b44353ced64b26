"""Reports what a search index of Redis or Valkey has that an import does not copy."""

from functools import partial

from comity.ops.importer.indexes.spec import UNLISTED, Indexes, index_label
from comity.ops.transfer.connection import is_error, is_unknown_command
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target

SHOWN_NAMES = 5
UNLISTED_ALIASES = "the source cannot list them; repeat each FT.ALIASADD, or use --follow with PSYNC"


class IndexExtras:
    """Rejects what the source has or may have. Only PHONETIC, which no command shows, gets a warning."""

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
            call, name = partial(servers.call, servers.masters[0], database), index_label((database, index))
            # Redis lists aliases from 8.10 on. Without arguments, the command only shows whether it exists.
            if spec.aliases is None and not is_unknown_command(call((b"FT.ALIASADD",))):
                rejected[b"aliases of " + name] = UNLISTED_ALIASES
            if is_error(reply := call((b"FT.SYNDUMP", index))):
                if not is_unknown_command(reply):
                    rejected[b"synonyms of " + name] = f"the source does not say whether it has any: {reply}"
            elif reply:
                names = [each.decode(errors="replace") for each in reply if isinstance(each, bytes)]
                shown = ", ".join(names[:SHOWN_NAMES])
                rejected[b"synonyms of " + name] = f"synonyms are not supported, such as {shown}"
        for label in self._rejected:
            report.withdraw_rejection(NO_DATABASE, label)
        for label, reason in rejected.items():
            report.reject(NO_DATABASE, label, reason)
        self._rejected, report.unlisted_search_features = rejected, sorted(unknown)
