"""A request with an ID is executed at most once by a group and by the groups that take over its keys."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from comity_selftest.state_checks.steps import broken

RequestName = tuple[bytes, ...]


class Execution(NamedTuple):
    """From which log index on a group must remember a request, when it ran, and its logged retry."""

    log_index: int
    at_ms: int
    retry: list[bytes]


@dataclass
class Requests:
    """The requests that one group must remember."""

    retention_ms: int
    latest_ms: int = 0
    """The highest time that the log has had."""
    executions: dict[RequestName, Execution] = field(default_factory=dict)

    def _is_retained(self, execution: Execution) -> bool:
        return self.latest_ms - execution.at_ms < self.retention_ms

    def on_executed(self, name: RequestName, execution: Execution) -> None:
        """Check and note a request that has just been executed."""
        self.latest_ms = max(self.latest_ms, execution.at_ms)
        if (earlier := self.executions.get(name)) and self._is_retained(earlier):
            broken("exactly-once", f"the request {name!r:.200} ran again after entry {earlier.log_index}")
        self.executions[name] = execution

    def inherit(self, source: Requests, log_index: int, prefix: bytes = b"") -> None:
        """Take over the requests of a group whose keys with `prefix` have moved here by `log_index`."""
        self.latest_ms = max(self.latest_ms, source.latest_ms)
        for name, execution in source.executions.items():
            retry = execution.retry if any(prefix in word for word in execution.retry) else []
            self.executions.setdefault(name, execution._replace(log_index=log_index, retry=retry))

    def retries_at(self, log_index: int) -> Iterator[list[bytes]]:
        """Yield the retries that the state at `log_index` must not execute."""
        for execution in self.executions.values():
            if execution.retry and execution.log_index <= log_index and self._is_retained(execution):
                yield execution.retry
