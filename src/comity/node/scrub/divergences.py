"""Remembers the differences between replicas beyond their repair, because a backup may have copied them."""

from collections.abc import Collection

from msgspec.structs import replace

from comity.node.runtime.messages.scrub import Divergence, Verdict


class Divergences:
    """The latest `Divergence` of each group since the node started. Repeated verdicts make no new one."""

    def __init__(self) -> None:
        self._by_group: dict[int, Divergence] = {}

    def of(self, groups: Collection[int]) -> tuple[Divergence, ...]:
        """Return those of these groups."""
        return tuple(each for group, each in self._by_group.items() if group in groups)

    def note(self, group: int, verdict: Verdict, previous: Verdict | None, agreed_ms: int) -> None:
        """Take a verdict into account. `agreed_ms` is when all replicas last agreed before it, or 0."""
        if verdict.outcome == "no-majority":
            return  # A new snapshot could replace a right one with a wrong one, so this counts once it ends.
        known = self._by_group.get(group)
        before = set(known.wrong if known else ())
        wrong = tuple(sorted(before.intersection(verdict.missing).union(verdict.differing)))
        if not before.issuperset(wrong) or (previous is not None and previous.outcome == "no-majority"):
            self._by_group[group] = Divergence(group, verdict.marker, agreed_ms, wrong)
        elif known is not None:
            self._by_group[group] = replace(known, wrong=wrong)
