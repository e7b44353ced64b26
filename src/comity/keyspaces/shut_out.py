"""Recognizes a node that the members refuse, whose view of the cluster must not be trusted."""

from collections.abc import Iterable

from comity.formats import phrases
from comity.observe.status import Status


def names_lost_state(text: str, node: int) -> bool:
    """Return whether a text includes the rejection of a node for an empty or outdated data directory."""
    return any(f"node {node} {words}" in text for words in (phrases.LOST_STATE, phrases.OLD_COPY))


def is_shut_out(health: str, node: int) -> bool:
    """Return whether a node's health says that the members refuse it. It then knows nothing about them."""
    return names_lost_state(health, node) or health.startswith(phrases.NOT_A_MEMBER)


def reported_quorum_loss(statuses: Iterable[Status]) -> str:
    """Return a voter's report that the quorum is lost, or "" if one of these nodes may still reach it.

    A node that does not vote, such as a gateway, never reports the loss. One that is shut out cannot tell.
    """
    reports = [
        status.quorum_lost
        for status in statuses
        if not is_shut_out(status.health, status.node)
        if not (voters := status.metadata.membership.voters) or status.node in voters or status.ready
    ]
    return reports[0] if reports and all(reports) else ""
