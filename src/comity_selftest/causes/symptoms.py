"""What can go wrong for a client or a node, and the causes that can produce it."""

from typing import NamedTuple

from comity.units import MILLISECOND_NS
from comity_selftest.causes.timeline import AVOIDABLE, OF_A_NODE, Cause

SLOW_NS = 1_000 * MILLISECOND_NS
"""A reply that takes longer needs a cause."""


class Symptom(NamedTuple):
    """The causes that explain something, by where they must be. With none, nothing explains it."""

    anywhere: Cause = Cause.NOTHING
    here: Cause = Cause.NOTHING
    """They count only on the node that shows the symptom."""
    on_the_way: Cause = Cause.NOTHING
    """They count if they hit that node, a leader or a majority."""


NEVER = Symptom()
_UNREST = Cause.FOUNDING | Cause.LOSS | Cause.CLOCK | Cause.MEMBERS | Cause.OTHER
_FAULTS = _UNREST | AVOIDABLE | Cause.BACKEND
_MOVES = Cause.FLUSH | Cause.MIGRATION | Cause.UPGRADE
_BAD_DISK = Cause.HUNG_DISK | Cause.SLOW | Cause.FULL_DISK

ELECTION = Symptom(_UNREST | Cause.HANDOVER, on_the_way=AVOIDABLE)
NEW_VIEW = Symptom(_FAULTS | Cause.MIGRATION | Cause.HANDOVER)
"""The same for a group whose leader the controller chooses."""
OUTAGE = Symptom(_UNREST | Cause.BACKEND | Cause.LOAD, on_the_way=AVOIDABLE)
HELD = Symptom(_FAULTS | _MOVES | Cause.LOAD)
"""Any node may coordinate the transaction that holds a lock, or run a step of a migration."""
CONFLICT = Symptom(HELD.anywhere | Cause.CONTENTION)
DELAY = Symptom(OUTAGE.anywhere | _MOVES | Cause.CONTENTION, on_the_way=AVOIDABLE)
CLOSED = Symptom(OUTAGE.anywhere | Cause.UPGRADE, on_the_way=AVOIDABLE)
UNSUBSCRIBED = Symptom(CLOSED.anywhere | Cause.MIGRATION | Cause.SLOW, AVOIDABLE, AVOIDABLE)
"""A node that adopts a cutover later than others disconnects the subscribers who have missed writes. Messages
come from any node, so each of its links matters, and so does a paused node that has missed a subscription.
"""

# fmt: off
_ERRORS: tuple[tuple[Symptom | None, tuple[str, ...]], ...] = (
    (NEVER, (
        "ERR internal error", "ERR malformed relay",
        # Nodes tell each other these, and must hide them from clients.
        "TRYAGAIN the function needs data", "TRYAGAIN the script needs data", "TRYAGAIN the sender",
        "TRYAGAIN this node is stopping, and the script",
    )),
    # The request itself exceeds a documented limit, which the workload's model checks.
    (None, (
        "INDETERMINATE this client id is not known", "INDETERMINATE the reply for this sequence number",
        "INDETERMINATE the command was executed once", "INDETERMINATE the command was executed, but its",
        "INDETERMINATE some documents may have been deleted, and then",
        "TRYAGAIN this batch of commands", "TRYAGAIN the replies of this pipeline",
        "TRYAGAIN too many short-lived", "TRYAGAIN index ",
    )),
    (Symptom(Cause.CLOCK | Cause.OTHER), ("MISCONF this time has already passed",)),
    (Symptom(Cause.FULL_DISK | Cause.OTHER), ("MISCONF ",)),
    (Symptom(_BAD_DISK | Cause.OTHER), ("CLUSTERDOWN the disk of this node is stalled",)),
    (Symptom(Cause.MEMBERS | Cause.LOST_DATA | Cause.FOUNDING), ("CLUSTERDOWN this node is not a member",)),
    (Symptom(Cause.LOST_DATA), (
        "CLUSTERDOWN this node runs on an old copy", "CLUSTERDOWN this node has lost its data",
        "CLUSTERDOWN this node's replica is damaged",
    )),
    (Symptom(here=Cause.DOWN), ("TRYAGAIN this node is stopping",)),
    (Symptom(CONFLICT.anywhere | Cause.SCRIPT), ("BUSY ",)),
    (CONFLICT, (
        "TRYAGAIN the transaction kept conflicting", "TRYAGAIN the script kept conflicting",
        "TRYAGAIN the value changed",
    )),
    (HELD, (
        "TRYAGAIN timed out waiting for keys", "TRYAGAIN the keys are migrating",
        "TRYAGAIN this key has just moved", "TRYAGAIN too many",
        "TRYAGAIN the keyspace has been reconfigured", "TRYAGAIN keyspace", "TRYAGAIN the leader has not",
        "TRYAGAIN a shard of one of the databases", "CLUSTERDOWN this node is not a replica",
        "CLUSTERDOWN this node cannot read the format", "CLUSTERDOWN node ",
    )),
    (DELAY, ("INDETERMINATE no answer within",)),
    (HELD, ("INDETERMINATE ",)),
    (OUTAGE, ("CLUSTERDOWN ", "TRYAGAIN ", "LOADING ")),
)
"""The errors that depend on the state of the cluster, by their starts. The first match counts."""
# fmt: on
_QUOTES_AN_ERROR = "EXECABORT Transaction discarded because of: "

EVENTS: dict[str, Symptom] = {
    "a command failed by a defect of comity: please report this": NEVER,
    "command failed": NEVER,
    "client closed: malformed request": NEVER,
    "peer message refused": Symptom(Cause.LOST_DATA),
    "keyspace failed to start": NEVER,
    "promise broken": NEVER,
    "user cannot be read, and may do nothing": NEVER,
    "library cannot be loaded": NEVER,
    "scrub interrupted": NEVER,
    "snapshot refused": Symptom(Cause.LOST_DATA | Cause.OTHER),
    "kept log is unreadable": Symptom(here=Cause.LOST_DATA),
    "journal write failed": Symptom(Cause.OTHER, here=Cause.FULL_DISK),
    "state engine cannot write, and is tried until it can": Symptom(Cause.OTHER, here=Cause.FULL_DISK),
    "state engine failed": Symptom(here=Cause.LOST_DATA),
    "disk stalled": Symptom(Cause.OTHER, here=_BAD_DISK),
    # A decision that overtakes an earlier batch of its node is skipped, until it is sent again.
    "transaction left undecided": Symptom(HELD.anywhere | Cause.REORDERING | Cause.VIEW),
    "move begins anew": Symptom(_FAULTS | Cause.FLUSH),
    "move given up": Symptom(_FAULTS | Cause.FLUSH),
    "peer lost": Symptom(OF_A_NODE | Cause.LINK | Cause.MEMBERS | Cause.OTHER),
}
"""The log events that report trouble."""


def symptom_of(error: str) -> Symptom | None:
    """Return what explains an error reply, or None if it is the command's own result."""
    error = error.removeprefix(_QUOTES_AN_ERROR)
    return next((symptom for symptom, starts in _ERRORS if error.startswith(starts)), None)
