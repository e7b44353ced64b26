"""What the clients of all processes have been promised."""

from collections import Counter
from dataclasses import dataclass, field

from comity.simulator.errors import ViolationFound


@dataclass
class Publications:
    """The messages of one process, in the order of their commands."""

    name: str
    texts: list[str] = field(default_factory=list)
    failed: set[int] = field(default_factory=set)
    """The numbers of those whose command has failed, or has lost its connection."""
    may_lose_last: bool = False
    """Whether the process has ended while the backend could not store its last messages."""

    def add(self, size_bytes: int) -> str:
        """Return the text of the next message. Any piece of it tells the message to which it belongs."""
        label = f"{self.name} {len(self.texts)} "
        self.texts.append(label * (1 + size_bytes // len(label)))
        return self.texts[-1]


@dataclass
class Ledger:
    """The messages and jobs of a run."""

    publications: dict[str, Publications] = field(default_factory=dict)
    allows_gaps: bool = False
    """Whether something has happened for which a running process may disconnect its subscribers."""
    pushed: set[str] = field(default_factory=set)
    taken: set[str] = field(default_factory=set)
    unknown_pops: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    """The numbers of delivered messages, reported gaps and checked cache entries."""

    def on_taken(self, job: str) -> None:
        """Check a job that a worker has received."""
        if job in self.taken:
            raise ViolationFound("elements", f"the job {job} was taken twice")
        self.taken.add(job)

    def missing_jobs(self) -> str:
        """Name the jobs that no worker has got, unless pops with unknown outcomes explain them."""
        missing = sorted(self.pushed - self.taken)
        return f"no worker has got the jobs {missing}" if len(missing) > self.unknown_pops else ""


class Subscription:
    """One connection, which is owed every message that is published from now until it is closed."""

    def __init__(self, ledger: Ledger, process: str) -> None:
        self._publications, self._who = ledger.publications, f"the subscriber at {process}"
        self._first_owed = {name: len(each.texts) for name, each in ledger.publications.items()}
        self._last: dict[str, int] = {}

    def on_message(self, text: str) -> None:
        """Check that a message is intact, and the next of its process."""
        sender = self._publications.get(text.partition(" ")[0])
        if sender is None or text not in sender.texts:
            raise ViolationFound("message", f"{self._who} has got a text that nobody sent: {text!r:.60}")
        number, last = sender.texts.index(text), self._last.get(sender.name, -1)
        if number <= last:
            raise ViolationFound("message", f"{self._who} has got {number} of {sender.name} after {last}")
        if skipped := self._missing_of(sender, number):
            raise ViolationFound("message", f"{skipped}, but has got {number}")
        self._last[sender.name] = number

    def missing(self) -> str:
        """Name messages that have yet to arrive, or return ""."""
        senders = [each for each in self._publications.values() if not each.may_lose_last]
        return next(filter(None, (self._missing_of(each, len(each.texts)) for each in senders)), "")

    def _missing_of(self, sender: Publications, end: int) -> str:
        start = max(self._first_owed.get(sender.name, 0), self._last.get(sender.name, -1) + 1)
        numbers = [each for each in range(start, end) if each not in sender.failed]
        return f"{self._who} lacks the messages {numbers} of {sender.name}" if numbers else ""
