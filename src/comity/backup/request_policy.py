"""The policy for all requests to a bucket: timeouts, retries and concurrency.

A request that fails is repeated after a growing pause. One that makes no progress is repeated too, but is not
cancelled, because the progress of an upload cannot be seen: the attempt that succeeds first counts. Every
request must therefore be idempotent, so none is conditional on the absence of an object.

obstore's own retries are off. They cannot report that they wait, cannot be interrupted, and have one timeout
for a whole request, which is either too long for a stall or too short for a slow link.
"""

import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import NamedTuple

from comity.backup.errors import OutageError, TargetError
from comity.backup.runtime import SYSTEM, Runtime
from comity.backup.transfer_pool import fulfil, is_abandoned

STALL_S, MAX_STALL_S = 5.0, 30.0
"""The time without progress after which a request is repeated. It doubles with each repetition."""
FIRST_PAUSE_S, MAX_PAUSE_S = 0.1, 5.0
"""The pause after a failure. It doubles with each failure, and up to half of it is left out at random."""
FIRST_NOTICE_S, NOTICE_INTERVAL_S = 2.0, 30.0
"""When a wait is first logged, and how often after that."""
ASSUMED_RATE, MIN_RATE = 3 << 20, 16 << 10
"""The speed of uploads until one has been measured, and the lowest that succeeds, in bytes per second."""
MEASURED_BYTES = 256 << 10
"""The duration of a smaller upload measures the latency, and that of a larger one the speed."""
SLACK = 3
"""An upload counts as stalled when it has taken this many times as long as expected."""
POLL_S = 0.1
"""How soon a waiting request notices that its result is no longer wanted."""

Advance = Callable[[int], None]
"""An attempt calls this with the amount that has arrived. It raises if the attempt is no longer needed."""


class Patience(NamedTuple):
    """For how long a request may go without progress while it fails, and while it gets no reply."""

    failing_s: float
    silent_s: float


BRIEF, LONG = Patience(2.0, 30.0), Patience(900.0, 900.0)


class TransientError(TargetError):
    """An attempt has failed in a way that may pass. `is_reply` is False if the bucket did not answer."""

    def __init__(self, reason: str, *, is_reply: bool) -> None:
        super().__init__(reason)
        self.is_reply = is_reply


def attempt_timeout_s(upload_bytes: int) -> int:
    """Return when an attempt is cancelled. There are few values, because each needs a client of its own."""
    timeout_s = 120
    while timeout_s < upload_bytes / MIN_RATE:
        timeout_s *= 4
    return timeout_s


class _Attempts[T]:
    """The attempts at one request, each on a thread of its own. Times are monotonic seconds."""

    def __init__(self, request: Callable[[Advance], T], runtime: Runtime) -> None:
        self._runtime, self._has_outcome = runtime, runtime.event()
        self._outcomes: deque[tuple[int, float, Future[T]]] = deque()
        """The number, duration and result of each attempt that has ended."""
        self.started = 0
        self.is_over = False
        self.active_s = self._runtime.now_s()
        """When an attempt last started or received something."""
        self.progress_s = self.active_s
        """When an attempt last got further than all others."""
        self._request, self._furthest = request, 0

    def start(self) -> None:
        self.started += 1
        self.active_s = self._runtime.now_s()
        self._runtime.start(partial(self._run, self.started), "comity-request")

    def take_outcome(self, within_s: float) -> tuple[int, float, Future[T]] | None:
        self._has_outcome.clear()
        if not self._outcomes:
            self._has_outcome.wait(within_s)
        return self._outcomes.popleft() if self._outcomes else None

    def _run(self, number: int) -> None:
        began_s = self._runtime.now_s()
        result: Future[T] = Future()
        fulfil(result, partial(self._request, partial(self._advance, number)))
        if not self.is_over:
            self._outcomes.append((number, self._runtime.now_s() - began_s, result))
            self._has_outcome.set()

    def _advance(self, number: int, amount: int) -> None:
        if self.is_over or (number < self.started and amount <= self._furthest):
            raise CancelledError
        self.active_s = self._runtime.now_s()
        if amount > self._furthest:
            self._furthest, self.progress_s = amount, self.active_s


class Requester:
    """Applies the policy to the requests to the bucket at `url`. Any thread may use it."""

    def __init__(self, url: str, runtime: Runtime = SYSTEM) -> None:
        self.url, self._runtime = url, runtime
        self.waits_out_outages = True
        self._has_replied = False
        """Until the bucket has replied once, a wrong endpoint is more likely than an outage."""
        self._latency_s, self._rate = 0.0, float(ASSUMED_RATE)
        self._waiting: dict[object, str] = {}
        """The last failure of each request that is being repeated."""
        self._notice_s = -math.inf

    @property
    def trouble(self) -> str:
        """Why a request is being repeated, or ""."""
        return next((self._failure(reason) for reason in self._waiting.copy().values()), "")

    def _failure(self, reason: str) -> str:
        return f"{self.url} cannot be used: {reason}"

    @property
    def _patience(self) -> Patience:
        return LONG if self.waits_out_outages and self._has_replied else BRIEF

    def run[T](self, request: Callable[[Advance], T], upload_bytes: int = 0) -> T:
        """Call `request` until it returns or raises anything but `TransientError`. Raise `OutageError` if it
        makes no progress for too long.
        """
        attempts = _Attempts(request, self._runtime)
        try:
            return self._repeat(attempts, upload_bytes)
        finally:
            attempts.is_over = True
            self._waiting.pop(attempts, None)

    def _repeat[T](self, attempts: _Attempts[T], upload_bytes: int) -> T:
        slowest_upload_s = upload_bytes / MIN_RATE
        stall_s = max(STALL_S, SLACK * self._latency_s) + SLACK * upload_bytes / self._rate
        max_stall_s = max(MAX_STALL_S, stall_s, slowest_upload_s / 4)
        pause_s, failed_s, ended = FIRST_PAUSE_S, 0.0, 0
        retry_s: float | None = 0.0  # None while the latest attempt is running.
        while True:
            self._check_patience(attempts, self._patience.silent_s + slowest_upload_s)
            now_s = self._runtime.now_s()
            due_s = attempts.active_s + stall_s if retry_s is None else retry_s
            if now_s >= due_s:
                if retry_s is None:
                    self._waiting[attempts] = f"no reply within {stall_s:.0f} s"
                    stall_s = min(2 * stall_s, max_stall_s)
                retry_s = None
                attempts.start()
                continue
            if (taken := attempts.take_outcome(min(POLL_S, due_s - now_s))) is None:
                continue
            number, took_s, outcome = taken
            ended += 1
            try:
                result = outcome.result()
            except CancelledError:  # A later attempt has overtaken it.
                continue
            except TransientError as error:
                if number == attempts.started:  # An earlier attempt's timeout says nothing new.
                    self._waiting[attempts] = str(error)
                self._has_replied |= error.is_reply
            else:
                self._note_success(upload_bytes, took_s)
                return result
            is_running = ended < attempts.started
            self._check_patience(attempts, self._patience.failing_s + is_running * slowest_upload_s)
            if number == attempts.started:
                pause_s = FIRST_PAUSE_S if attempts.progress_s > failed_s else min(2 * pause_s, MAX_PAUSE_S)
                failed_s = self._runtime.now_s()
                retry_s = failed_s + pause_s * (1 - self._runtime.random_below(500) / 1000)

    def _note_success(self, upload_bytes: int, took_s: float) -> None:
        self._has_replied = True
        if upload_bytes >= MEASURED_BYTES:
            self._rate = upload_bytes / max(took_s - self._latency_s, took_s / 8, 1e-3)
        elif upload_bytes:
            self._latency_s = min(took_s, MAX_STALL_S)

    def _check_patience[T](self, attempts: _Attempts[T], limit_s: float) -> None:
        """Raise if the request is abandoned or has made no progress for `limit_s`, and log a long wait."""
        if is_abandoned():
            raise CancelledError
        if (reason := self._waiting.get(attempts)) is None:
            return
        now_s = self._runtime.now_s()
        waited_s = now_s - attempts.progress_s
        if waited_s > limit_s:
            raise OutageError(self._failure(f"{reason} (tried for {waited_s:.0f} s)"))
        is_notice_due = waited_s > FIRST_NOTICE_S and now_s > self._notice_s + NOTICE_INTERVAL_S
        if is_notice_due and self._patience is LONG:
            self._notice_s = now_s
            minutes = math.ceil((limit_s - waited_s) / 60)
            self._runtime.warn(f"waiting for {self.url}, for up to {minutes} min: {reason}")
