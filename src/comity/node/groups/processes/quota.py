"""Keys come before messages: what processes share may use only a part of the backend's quota.

In etcd, deleted rows count until the operator compacts them, so a bounded log alone does not bound its cost.
"""

from dataclasses import dataclass

from comity.protocols.engine.contract import Engine, QuotaUse
from comity.units import KIB, SECOND_NS

MAX_PERCENT = 75
CHECK_INTERVAL_NS, CHECK_INTERVAL_BYTES = SECOND_NS, 128 * KIB
HOLD_NS = 5 * SECOND_NS
"""How long a shortage counts after it was last seen, because the size wavers by a few pages."""


def read_quota_use(engine: Engine) -> QuotaUse | None:
    """Return None if the backend may have a quota, but does not tell. This blocks."""
    use: QuotaUse | None = getattr(engine, "quota_use", lambda: QuotaUse(0, -1))()
    return use


def find_shortage(use: QuotaUse | None) -> str:
    """Return why the rest of the backend's quota is kept for keys, or ""."""
    if use is None or use.quota_bytes < 0 or 100 * use.used_bytes <= MAX_PERCENT * use.quota_bytes:
        return ""
    return (
        f"over {MAX_PERCENT}% of the backend's quota of {use.quota_bytes} bytes is in use, and the rest is "
        "kept for keys; compact its history or raise the quota"
    )


@dataclass(eq=False)
class QuotaChecks:
    """When a process calls `read_quota_use`, and what it has found."""

    shortage: str = ""
    unchecked_bytes: int = 0
    """What the process has written since the last check."""
    _due_ns: int = 0
    _held_until_ns: int = 0

    def is_due(self, now_ns: int) -> bool:
        """Return whether the next poll should check."""
        return now_ns >= self._due_ns or self.unchecked_bytes >= CHECK_INTERVAL_BYTES

    def record(self, shortage: str, now_ns: int) -> None:
        """Take the result of a check."""
        self.unchecked_bytes, self._due_ns = 0, now_ns + CHECK_INTERVAL_NS
        if shortage:
            self.shortage, self._held_until_ns = shortage, now_ns + HOLD_NS
        elif now_ns >= self._held_until_ns:
            self.shortage = ""
