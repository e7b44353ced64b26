"""What the clients have sent and seen."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from comity_selftest.revisions.model import Pair, Request, Span, Words

OK, REJECTED, UNKNOWN = "ok", "fail", "info"
FIRST_REVISION = 1


class Watch(NamedTuple):
    """A request for the events of a span, from a revision on."""

    span: Span
    start: int
    takes_compacted: bool = False
    """Whether it accepts the events that are in their grace after a compaction."""

    def words(self) -> Words:
        """Return its options. BOUNDS and COMPACTED need the same format."""
        if not self.takes_compacted:
            return "NAME", *self.span.words()
        return "BOUNDS", len(bounds := self.span.bounds()), *bounds, "COMPACTED"


@dataclass
class Call:
    """A command and its outcome, in true time. The pages of a reply are joined."""

    words: Words
    sent_ns: int
    request: Request | Watch | None = None
    ended_ns: int = 0
    outcome: str = UNKNOWN
    reply: Any = None

    @property
    def name(self) -> str:
        """The command, such as "PUT"."""
        return str(self.words[0]).removeprefix("REV.")

    @property
    def revision(self) -> int:
        """The revision with which the reply begins, or 0 if there is none."""
        return int(self.reply[0]) if self.outcome == OK and self.reply else 0

    @property
    def error(self) -> str:
        """The code of the error with which the command was rejected, or ""."""
        return str(self.reply).partition(" ")[0] if self.outcome == REJECTED else ""

    @property
    def number(self) -> int:
        """The last argument: the ID of a lease, or the revision of a compaction."""
        return int(str(self.words[-1]))

    def __str__(self) -> str:
        return f"{' '.join(map(str, self.words))}, sent at {self.sent_ns / 1e6:.1f} ms,"


@dataclass
class Ledger:
    """The record of a run."""

    grace_ns: int = 0
    """How long the map keeps the events of a compaction. 0 if some of its nodes keep none."""
    calls: list[Call] = field(default_factory=list)
    events: dict[int, list[Pair]] = field(default_factory=dict)
    """The events of each revision, according to the watcher that no compaction overtakes."""
    outages_ns: list[tuple[int, int]] = field(default_factory=list)
    """The start and end of each time in which most voters were down."""
    lease_ids: list[int] = field(default_factory=list)
    """Those of the acknowledged grants."""

    @property
    def last_revision(self) -> int:
        """The last revision whose events are known."""
        return FIRST_REVISION + len(self.events)

    @property
    def highest_revision(self) -> int:
        """The highest revision that a client has seen."""
        return max([FIRST_REVISION, *(call.revision for call in self.calls)])

    def named(self, *names: str) -> list[Call]:
        """Return the calls of some commands."""
        return [each for each in self.calls if each.name in names]
