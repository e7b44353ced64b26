"""Decides when a node may raise data that is below the floor.

Raising cannot be undone, and a raised node cannot work with the release that wrote the data. An operator who
begins a rolling upgrade must be able to go back, so the node changes nothing until one of these holds:

- A member already runs at the floor or above it. The node has missed a finalization, or was killed while the
  others raised their data. It takes that member's format.
- All members run this release, and none has a newer log. The newest log has the newest membership, so its
  node decides for all, and the others follow by the first rule.
- The operator confirms that the unreachable members are lost, and no other runs an earlier release.

A node that waits has no host yet. `server.raising` asks the members, and applies this rule.
"""

from collections.abc import Mapping
from typing import NamedTuple

from comity.formats.handshake import Challenge
from comity.formats.versions import FLOOR, SUPPORTED

UNREACHABLE = "unreachable"
EARLIER_VERSION = "runs an earlier version"
NEWER_LOG = "has a newer log, and waits for other members"


class Decision(NamedTuple):
    """Whether to open the data."""

    format: int
    """The format to which the node raises its data, or 0 if it must wait."""
    obstacles: dict[int, str] = {}  # noqa: RUF012
    """Why it waits for each member."""


def decide(position: tuple[int, int], answers: Mapping[int, Challenge | str], is_confirmed: bool) -> Decision:
    """Apply the rule for a node whose metadata log ends at `position`. `answers` has each other member's
    challenge, or why there is none.
    """
    running = max((each.data_format for each in answers.values() if isinstance(each, Challenge)), default=0)
    if FLOOR <= running <= SUPPORTED.newest:
        return Decision(running)
    obstacles = {node: text for node, each in answers.items() if (text := _obstacle(each, position))}
    is_excused = is_confirmed and running < FLOOR and EARLIER_VERSION not in obstacles.values()
    if obstacles and not is_excused:
        return Decision(0, obstacles)
    return Decision(SUPPORTED.newest)


def _obstacle(answer: Challenge | str, position: tuple[int, int]) -> str:
    if isinstance(answer, str):
        return answer
    if answer.formats.newest < SUPPORTED.newest:
        return EARLIER_VERSION
    if reason := SUPPORTED.unsupported_reason(answer.data_format or FLOOR, "its data"):
        return reason
    return NEWER_LOG if answer.position > position else ""


def waiting_reason(found: int, obstacles: Mapping[int, str]) -> str:
    """Tell the operator why a node with data of the format `found` waits, and what to do."""
    nodes = ", ".join(f"node {node} ({text})" for node, text in sorted(obstacles.items()))
    return (
        f"this node's data has format {found}, which is too old for a rolling upgrade; nothing was changed. "
        "Stop all members, copy their data directories, and start them with this version, or start this node "
        f"with its old version again. It waits for {nodes or 'the other members'}. If a member is lost for "
        "good, add --raise-format to `comity serve`, or set COMITY_RAISE_FORMAT=true for `comity up`"
    )
