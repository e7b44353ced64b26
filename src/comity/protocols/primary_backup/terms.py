"""Primary-backup terms: the view's epoch and the primary's start count, packed into one integer.

A primary that restarts within an epoch may have lost entries that it had already sent. If it reused its term,
two different entries could have the same (term, index). So it durably increments the start count before
sending anything. The term is the ballot number of Vertical Paxos (Lamport, Malkhi & Zhou 2009). Stored
records call it `reign`.
"""

START_BITS = 20
"""The number of low bits of a term that hold the start count."""
MAX_START_COUNT = (1 << START_BITS) - 1
MAX_EPOCH = (1 << 42) - 1


def make_term(epoch: int, start: int) -> int:
    """Pack an epoch and the primary's start count into a term. A count of 0 means that none is known yet."""
    return epoch << START_BITS | start


def epoch_of(term: int) -> int:
    """Return the epoch part of a term."""
    return term >> START_BITS


def start_count_of(term: int) -> int:
    """Return the start count of a term, which is 1 for the primary's first start in an epoch."""
    return term & MAX_START_COUNT
