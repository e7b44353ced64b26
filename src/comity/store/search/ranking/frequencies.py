"""How often words occur in one document. Replicas store sums of these, so they are part of the format."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from comity.store.search import terms
from comity.store.search.text.stems import STEM_MARK
from comity.store.state.index_definition import Definition

STEM_DIVISOR = 5
"""A stem has this fraction of its field's weight."""
MAX_FIELD_WEIGHT = 1 << 20
"""This keeps the total length of a shard's documents within 64 bits."""


class Frequencies(NamedTuple):
    """Each occurrence counts with the whole part of its field's weight, and at least once."""

    of_terms: dict[bytes, int]
    """For each word and stem, in all TEXT fields together."""
    length: int
    """The sum for the words."""
    peak: int
    """The highest frequency, or 0."""
    repeats: list[tuple[int, bytes]]
    """Each field and term that an earlier field has too."""

    def prefixes(self) -> set[bytes]:
        """Return the prefixes of the entries that exist only for ranking; see `terms`."""
        found = {terms.repeat_prefix(field, term) for field, term in self.repeats}
        if self.peak:
            found.add(terms.number_prefix(terms.PEAK_FIELD, self.peak))
        return found


def text_weights(definition: Definition) -> dict[int, int]:
    """Return the weight of each field whose words count in scores."""
    return {
        at: int(max(1, min(field.weight, MAX_FIELD_WEIGHT)))
        for at, field in enumerate(definition.fields)
        if definition.keeps_statistics and field.kind == "TEXT" and field.is_searchable
    }


def frequencies_of(weights: dict[int, int], values: Sequence[Any]) -> Frequencies:
    """Count the words in a document's values, given the index's `text_weights`."""
    found: dict[bytes, int] = {}
    length, repeats = 0, []
    for field, weight in weights.items() if values else ():
        stem_weight = max(1, weight // STEM_DIVISOR)
        # A generator lets other threads run during a long text.
        counts: dict[bytes, int] = Counter(term for text in values[field] or () for term in text)
        length += weight * sum([count for term, count in counts.items() if term[:1] != STEM_MARK])
        if weight > 1:
            counts = {
                term: count * (stem_weight if term[:1] == STEM_MARK else weight)
                for term, count in counts.items()
            }
        for term in [term for term in counts if term in found] if found else ():
            repeats.append((field, term))
            counts[term] += found[term]
        found.update(counts)
    return Frequencies(found, length, max(found.values(), default=0), repeats)
