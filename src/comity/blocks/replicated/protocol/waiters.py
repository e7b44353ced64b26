"""The calls that wait for a replicated object to change. They run on the local copy, and write nothing."""

from collections.abc import Callable, Iterator, MappingView
from concurrent.futures import Future
from functools import partial
from typing import Any

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.methods import answer_for, run
from comity.blocks.replicated.values import Codec
from comity.blocks.replicated.values.fingerprints import Fingerprint
from comity.client.errors import NotDoneError

NOT_YET = object()
"""What the `read` of a `Wait` returns to keep waiting."""
_CHANGED = (
    "the function of a wait has changed the object, which was undone; only read there, and then make the "
    "change through the proxy"
)


class Wait(Call):
    """A read that is repeated after each change, until it returns something other than `NOT_YET`."""

    version = 0
    """The `Waiters` version of the last state that it has seen."""
    timeout_error = TimeoutError

    def abandon(self, reason: str, definite: type[Exception] = NotDoneError) -> None:
        """Fail with `definite`, since a wait has no effect that could be unknown."""
        self.fail(definite(f"the wait has ended: {reason}"))


class Waiters:
    """The unfinished waits of one copy. Any thread may list them or finish one."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._waits: dict[Future[Any], Wait] = {}
        self._state: object = None
        self._index = 0
        self._version = 0
        """Counts the states that were served. An index would not do, as an upgrade changes its meaning."""

    def __bool__(self) -> bool:
        return bool(self._waits)

    def __iter__(self) -> Iterator[Wait]:
        return iter(self._waits.copy().values())

    def add(self, wait: Wait) -> None:
        """Keep a wait until it is finished or cancelled."""
        self._waits[wait.future] = wait
        wait.future.add_done_callback(self._waits.pop)

    def serve(self, state: object, index: int) -> bool:
        """Show the confirmed state after the batch at `index` to each wait that has not seen it.

        Return False if one has changed the state, which must then be loaded again.
        """
        if state is not self._state or index != self._index:
            self._state, self._index, self._version = state, index, self._version + 1
        fingerprint = None
        for wait in self:
            if wait.version != self._version:
                assert wait.read is not None
                wait.version = self._version
                fingerprint = fingerprint or Fingerprint(self._codec, state)
                result = run(partial(wait.read, state))
                answer = None if result.value is NOT_YET else answer_for(wait, result)
                if fingerprint.has_changed():
                    wait.fail(TypeError(_CHANGED))
                    return False
                if answer is not None:
                    answer()
        return True


class Changes:
    """What a watcher has seen so far."""

    def __init__(self, select: Callable[[Any], object], copy: Callable[[Any], object]) -> None:
        self._select = select
        self._copy = copy
        self._last: object = NOT_YET

    def read(self, state: object) -> object:
        """Return the selected value if it differs from the last one, and otherwise `NOT_YET`."""
        value = self._select(state)
        if isinstance(value, Iterator):
            raise TypeError("select returned an iterator, which cannot be compared; return a list")
        if isinstance(value, MappingView):
            value = list(value)  # type: ignore[call-overload]
        if self._last is not NOT_YET and value == self._last:
            return NOT_YET
        self._last = self._copy(value)
        return value
