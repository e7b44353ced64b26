"""Mutants that mishandle a member that returns on an old copy of its data directory."""

from types import ModuleType

from msgspec.structs import replace

from comity.node.control import acceptance
from comity.node.control.gateway_roles import GatewayRoles
from comity.node.control.old_copies import OldCopies
from comity.node.groups.directory_checks import DirectoryChecks
from comity.node.storage.progress import Progress, StoredProgress
from comity.simulator.mutants.mutation import Mutant, always

_recover = Progress.recover
_metadata_quorums = vars(OldCopies)["_metadata_quorums"]

NEVER_COUNTED = "a member that has recorded a node's progress never counts it once it returns with less"
CLUSTER_STARTS = "a whole cluster starts from copies of different ages"


def recover_without_records(stored: StoredProgress, last_sequence: int) -> Progress:
    return _recover(replace(stored, recorded={}), last_sequence)


def recover_without_own_progress(stored: StoredProgress, last_sequence: int) -> Progress:
    return _recover(replace(stored, accepted_by=[]), last_sequence)


def recover_showing_every_frame(stored: StoredProgress, last_sequence: int) -> Progress:
    return _recover(replace(stored, accepted_by=[*stored.shown, *stored.accepted_by]), last_sequence)


def count_absent_voters(self: OldCopies) -> list[acceptance.Quorum]:
    """Add a quorum that any copy breaks, if one copy and the absent voters leave no majority."""
    quorums: list[acceptance.Quorum] = _metadata_quorums(self)
    absent = vars(self)["_peers"].closed_ports
    pairs = ((quorum, node) for quorum in quorums for node in quorum.nodes)
    return quorums + [acceptance.Quorum([node]) for quorum, node in pairs if quorum.needs([node, *absent])]


def ignore_acceptance(state: acceptance.State, *_: object) -> acceptance.Step:
    return state, []


def _mutant(
    name: str, wrong: str, rule: str, owner: type | ModuleType, attribute: str, value: object
) -> Mutant:
    return Mutant(
        name=name, wrong=wrong, rule=rule, replacements=((owner, attribute, value),), workload="rollbacks"
    )


MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "progress-unchecked",
        "a handshake with less progress than was recorded is accepted",
        NEVER_COUNTED,
        *(DirectoryChecks, "is_old_copy", always(False)),
    ),
    _mutant(
        "progress-in-memory",
        "a node forgets the progress of its peers when it restarts",
        NEVER_COUNTED,
        *(Progress, "recover", staticmethod(recover_without_records)),
    ),
    _mutant(
        "copy-outgrows-record",
        "the frames that a refused copy writes count as progress",
        NEVER_COUNTED,
        *(Progress, "recover", staticmethod(recover_showing_every_frame)),
    ),
    _mutant(
        "restart-lowers-progress",
        "a restarted node shows less progress than it has announced",
        "a node whose disk is intact is never refused",
        *(Progress, "recover", staticmethod(recover_without_own_progress)),
    ),
    _mutant(
        "refused-copy-stays-in-service",
        "a copy that a member refuses goes on replicating and serving",
        "a refused copy forms no quorum with members whose records are older",
        *(OldCopies, "_update_own_state", always(None)),
    ),
    _mutant(
        "absent-voter-admits-copy",
        "a copy is accepted because another voter is down",
        NEVER_COUNTED,
        *(OldCopies, "_metadata_quorums", count_absent_voters),
    ),
    _mutant(
        "copies-never-accepted",
        "copies are refused even if that leaves no majority",
        CLUSTER_STARTS,
        *(acceptance, "_leaves_no_majority", always(False)),
    ),
    _mutant(
        "accepted-copy-stays-refused",
        "a member goes on refusing a copy that a newer member has accepted",
        CLUSTER_STARTS,
        *(acceptance, "_follow", ignore_acceptance),
    ),
    _mutant(
        "copies-elect-each-other",
        "accepted copies elect a leader without the newest member",
        "no term is used twice, and no committed entry is contradicted",
        *(acceptance, "_tell_to_await_leaders", always([])),
    ),
    _mutant(
        "readmitted-gateway-stays-refused",
        "the leader keeps the progress of a gateway that it has readmitted",
        "a rolled-back gateway is readmitted",
        *(GatewayRoles, "_on_readmitted", always(None)),
    ),
)
