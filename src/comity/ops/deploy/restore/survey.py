"""Asks the cluster, the hosts and the backups for the `Situation` of a restore."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from comity.backup.errors import BackupError
from comity.backup.targets import local_path_of
from comity.keyspaces.catalogue import DEFAULT
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.backup_common import parse_time_ms
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import agent, records
from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.description import merge_certificates
from comity.ops.deploy.plan import refuse
from comity.ops.deploy.restore.choice import read_backups
from comity.ops.deploy.restore.decision import Remains, Situation, Start, decide, first_url, pending_record
from comity.ops.deploy.restore.record import BUILT, FINISHED, Record, Request, read_record
from comity.ops.deploy.target_access import Access
from comity.ops.errors import CommandError
from comity.ops.node_status import leader_among


def survey(
    draft: Deployment, request: Request, readers: Callable[[], Sequence[Access]], *, again: bool
) -> Situation:
    """Gather the situation. Raises `NoProgramError` or `CommandError`.

    The `draft` catches up with the description that `decide` chooses, because that may name further
    `readers`, which may have later backups.
    """
    situation = Situation(
        directory=draft.path,
        now_s=time.time(),
        has_leader=has_leader(draft),
        last=read_record(draft.path),
        targets=(draft.backup_target(),),
    )
    if last := pending_record(situation, request, again=again):
        return replace(situation, remains=_remains_of(draft, last))
    try:
        situation = replace(situation, at_ms=parse_time_ms(request.at) if request.at else None)
        local_path_of(first_url(situation, request))
    except (BackupError, ValueError) as error:
        refuse(str(error), 2)
    urls = [] if request.source else [each.target for each in draft.description.backups]
    past = [each for each in urls if each != urls[-1]]
    accesses = {str(each.host): each for each in readers()}
    while True:
        situation = _with_backups(situation, request, list(accesses.values()), past)
        if not isinstance(decision := decide(situation, request, again=again), Start):
            return situation
        _learn(draft, decision)
        situation = replace(situation, targets=(*situation.targets, draft.backup_target()))
        further = {str(each.host): each for each in readers()}
        if further.keys() <= accesses.keys():
            return situation
        accesses = further | {name: each for name, each in accesses.items() if name not in further}


def has_leader(deployment: Deployment) -> bool:
    """Return whether the described cluster has a leader at this moment."""
    return leader_among(deployment.cluster.statuses(), DEFAULT) is not None


def cluster_id(deployment: Deployment) -> str:
    """Return the running cluster's ID in its backup, or "" if it has had none. Raises `CommandError`."""
    reply = deployment.cluster.execute("CONFIG", "GET", CLUSTER_ID_SETTING)
    return str(reply[1]) if reply else ""


def _remains_of(deployment: Deployment, last: Record) -> Remains:
    cluster, first = deployment.cluster, deployment.node_at(*last.first)
    try:
        if last.stage == FINISHED:
            cluster.state()
            return Remains(
                cluster_id=cluster_id(deployment), has_backup=backup_progress(cluster.url) is not None
            )
        if last.stage == BUILT:
            return Remains(has_data=agent.call(first.host, bool, "has_staged", first.service.data, last.name))
        return Remains(has_data=deployment.facts(first).node.data_id == first.id)
    except CommandError as error:
        return Remains(error=str(error))


def _with_backups(
    situation: Situation, request: Request, accesses: Sequence[Access], past: Sequence[str]
) -> Situation:
    backups = earlier = read_backups(first_url(situation, request), accesses, past, situation.now_s)
    if situation.targets[-1] != backups.known and not all(at.description for at in backups.found.values()):
        with suppress(CommandError):
            earlier = read_backups(situation.targets[-1], accesses, (), situation.now_s)
    return replace(situation, backups=backups, predecessors=tuple(earlier.found.values()))


def _learn(draft: Deployment, start: Start) -> None:
    if start.description:
        records.learn(draft, start.description)
        draft.observe_members()  # An earlier release describes its gateways like servers.
    own, later = draft.description, start.later
    if later and later.authority == own.authority:
        records.learn(
            draft, own.changed(certificates=merge_certificates(own.certificates, later.certificates))
        )
