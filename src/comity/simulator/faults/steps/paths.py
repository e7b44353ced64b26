"""The retry paths of a node. A name begins with its family, such as "migration"."""

import inspect
from collections.abc import Iterator, Mapping

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.migrations import FROZEN
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages import repair
from comity.protocols.raft.messages import InstallSnapshot, ReadIndex, ReadIndexReply, SnapshotReply

BY_COMMAND = {
    b"COMITY.PATCH": "migration-patch",
    b"COMITY.SEAL": "migration-freeze",
    b"COMITY.REMEMBER": "migration-sessions",
    b"COMITY.PREPARE": "transaction-prepare",
    b"COMITY.COMMIT": "transaction-commit",
    b"COMITY.DECIDE": "transaction-decision",
    b"COMITY.ASK": "transaction-resolution",
    b"COMITY.FORGET": "transaction-clean-up",
    b"COMITY.SETTLE": "relay-ticket",
}
"""The paths of a node's own requests to a group, by their first command."""
BY_STAGE = {
    "control.swap_coordinator": "swap-freeze",
    "control.session_copy": "swap-sessions",
    "control.migration.worker._clean_up": "migration-clean-up",
}
"""These callers take precedence. They send the same commands as others, but retry them in their own ways."""
BY_SENDER = {
    "control.migration": "migration-batch",
    "control.controller": "catalogue-controller",
    "control.logged_settings": "catalogue-settings",
    "control.metadata_group._attempt_change": "catalogue-change",
    "dispatch.catalogue_lease": "catalogue-read",
    "dispatch.flushes": "flush-marker",
    "dispatch.blocking": "blocking-peek",
    "txn.commit.one_group": "transaction-effects",
    "txn": "transaction-read",
    "feed": "feed-read",
    "search": "search-read",
}
"""Those of the other requests, by the innermost caller below `comity.node` that is listed."""
BY_BACKEND_CALLER = {
    "control.migration": "backend-migration",
    "groups.external.scan": "backend-listing",
}
BY_ENVELOPE = {
    messages.KIND_FORWARD: "relay-batch",
    messages.KIND_RELAY: "relay-request",
    messages.KIND_RELAYED: "relay-reply",
    messages.KIND_REPORT: "catalogue-report",
    **dict.fromkeys((repair.KIND_REPAIR_OFFER, repair.KIND_REPAIR_STATE), "repair-offer"),
    **dict.fromkeys((repair.KIND_CHUNK_REQUEST, repair.KIND_CHUNK_RESPONSE), "repair-chunk"),
}
BY_RAFT_MESSAGE: dict[type, str] = {
    **dict.fromkeys((InstallSnapshot, SnapshotReply), "log-snapshot"),
    **dict.fromkeys((ReadIndex, ReadIndexReply), "log-read"),
}
SWITCH, OTHER_REQUEST, OTHER_CALL = "migration-switch", "other-request", "backend-call"
PROPOSAL, EXPIRY, MEMBERSHIP = "log-proposal", "log-expiry", "log-membership"

SEEN_BY_CLIENTS = ("transaction-commit", "transaction-effects", "relay-request", "relay-reply", OTHER_CALL)
"""The paths on which an unknown outcome may reach the client."""

_TABLES = (BY_COMMAND, BY_STAGE, BY_SENDER, BY_BACKEND_CALLER, BY_ENVELOPE, BY_RAFT_MESSAGE)
_LISTED = {path for table in _TABLES for path in table.values()}
PATHS = tuple(sorted({*_LISTED, SWITCH, OTHER_REQUEST, OTHER_CALL, PROPOSAL, EXPIRY, MEMBERSHIP}))
FAMILIES = tuple(dict.fromkeys(path.partition("-")[0] for path in PATHS))
STEPS = (*FAMILIES, *PATHS)
"""The names in `Fault.steps`."""


def covers(steps: tuple[str, ...], path: str) -> bool:
    """Return whether `Fault.steps` selects a path."""
    return not steps or path in steps or path.partition("-")[0] in steps


def callers() -> Iterator[str]:
    """Yield the running functions of the node, innermost first, such as "feed.readers.poll"."""
    frame = inspect.currentframe()
    while frame is not None:
        if (module := frame.f_globals["__name__"]).startswith("comity.node."):
            yield f"{module.removeprefix('comity.node.')}.{frame.f_code.co_name}"
        frame = frame.f_back


def _by_caller(table: Mapping[str, str], default: str) -> str:
    """Return the path of the innermost caller that is listed."""
    found = (
        path for name in callers() for place, path in table.items() if f"{name}.".startswith(f"{place}.")
    )
    return next(found, default)


def of_request(command: bytes, catalogue: Catalogue) -> str:
    """Return the path of the request that is being submitted to a group."""
    path = _by_caller(BY_STAGE, "") or BY_COMMAND.get(command) or _by_caller(BY_SENDER, OTHER_REQUEST)
    is_frozen = any(each.stage == FROZEN for each in catalogue.migrations.values())
    return SWITCH if is_frozen and path == BY_SENDER["control.controller"] else path


def of_backend_call() -> str:
    """Return the path of the call that is being made to a backend."""
    return _by_caller(BY_BACKEND_CALLER, OTHER_CALL)


def of_proposal() -> str:
    """Return the path of the entry that is being proposed."""
    return _by_caller({"groups.log.proposer._propose_expiry": EXPIRY}, PROPOSAL)
