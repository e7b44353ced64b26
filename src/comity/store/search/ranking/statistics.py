"""What scores need to know of a whole index. These are exact counts, so those of the shards add up."""

import msgspec

from comity.store.errors import LimitError
from comity.store.search.limits import MAX_SCORED_TERMS

TOO_MANY_TERMS = (
    b"ERR this search would score more than %d different words and tags: "
    b"use longer prefixes, or SORTBY without WITHSCORES" % MAX_SCORED_TERMS
)


class Statistics(msgspec.Struct, array_like=True):
    """Counts of the live documents, for one query."""

    documents: int = 0
    length: int = 0
    """The sum of their lengths, if the scorer uses it."""
    entries: dict[bytes, int] = {}
    """For the query's words and tags, the number of entries with each prefix, unless it is 0; see `terms`."""

    def add_entries(self, prefix: bytes, count: int) -> None:
        """Count entries. Raise `LimitError` if there are too many prefixes."""
        if count:
            self.entries[prefix] = self.entries.get(prefix, 0) + count
            if len(self.entries) > MAX_SCORED_TERMS:
                raise LimitError(TOO_MANY_TERMS)

    def add(self, other: Statistics) -> None:
        """Add the counts of another shard."""
        self.documents += other.documents
        self.length += other.length
        for prefix, count in other.entries.items():
            self.add_entries(prefix, count)
