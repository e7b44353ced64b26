"""What belongs to one copy, and stays when it loads the state again."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Protocol

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.code import Code, source_of_chance
from comity.blocks.replicated.methods import Methods
from comity.blocks.replicated.protocol.entries import Batch, Calls, Join

Encoded = tuple[bytes, bytes]
"""An encoded state and its digest."""


class Host(Protocol):
    """What a driver does for its copy, besides commands."""

    caller: bytes
    """It differs from that of every other copy, past or present."""
    process: str

    def now_s(self) -> float:
        """Return the monotonic time."""

    def has_exited(self, join: Join) -> bool:
        """Return True only if the copy that registered with `join` is certainly gone."""

    def in_background(self, work: Callable[[], None]) -> None:
        """Run `work` without holding up the copy."""


@dataclass
class InFlight:
    """A batch whose calls this copy has not yet answered."""

    batch: Batch | Calls
    calls: list[Call]
    may_be_logged: bool = False
    run_s: float = 0.0
    """How long the methods took here."""


@dataclass
class Local:
    """Only the copy's own thread changes it."""

    key: str
    methods: Methods
    host: Host
    code: Code
    accepted_index: int = 0
    """The user accepts that the calls up to this index now have other effects."""
    accepts_lost_writes: bool = False
    is_named: bool = True
    """Whether the user has chosen the key. Otherwise it must not be another class's."""
    is_used: bool = False
    """Whether the program has made a call. Until then, its module may still be importing."""
    flight: InFlight | None = None
    sequence: int = 0
    skipped: set[tuple[int, int]] = field(default_factory=set)
    """The index and the number of calls that had raised, and are left out because they would succeed here."""
    defects: dict[tuple[str, str | None], int] = field(default_factory=dict)
    """A method and one of `DEFECTS` -> the index up to which all such calls are left out, to save reloads."""
    _sources: dict[tuple[str, frozenset[type]], str] = field(default_factory=dict)

    def next_sequence(self) -> int:
        """Return the number for a new batch."""
        self.sequence += 1
        return self.sequence

    def flight_of(self, batch: Batch | Calls) -> InFlight | None:
        """Return the batch in flight, if it is this one."""
        flight = self.flight
        is_own = flight and batch.caller == self.host.caller and batch.sequence == flight.batch.sequence
        return flight if is_own else None

    def refresh_code(self) -> bool:
        """Describe the code again, and return whether it has changed."""
        before, self.code = self.code, self.methods.describe()
        if before != self.code:
            self._sources.clear()
        return before != self.code

    def source_of_chance(self, method: str) -> str:
        """Return the name of a clock or a source of randomness that a method can reach, or ""."""
        key = method, self.methods.codec.registry.decoded
        if key not in self._sources:
            self._sources[key] = source_of_chance(self.methods.cls, self.methods.codec, method)
        return self._sources[key]

    def encode_later(self, finish: Callable[[], Encoded]) -> Future[Encoded]:
        """Return the future of a state that is encoded in the background."""
        future: Future[Encoded] = Future()

        def work() -> None:
            try:
                future.set_result(finish())
            except Exception as error:  # noqa: BLE001  # The copy handles it.
                future.set_exception(error)

        self.host.in_background(work)
        return future
