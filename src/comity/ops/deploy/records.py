"""Keeps the copies of the description in step, before and after each task."""

import hmac
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import msgspec

from comity.ops.deploy import expectations, observation, target_copy
from comity.ops.deploy.adoption import INTENTION_FILE, UNFINISHED_FILE, Intention, unfinished_task
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.description import (
    DESCRIPTION_FILE,
    Description,
    Member,
    decode,
    encode,
    merge,
    merge_certificates,
)
from comity.ops.deploy.node_folders import NEXT_KEY_FILE
from comity.ops.deploy.own_settings import derived_key
from comity.ops.deploy.plan import Plan
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.server.certificates import NODE
from comity.system.files import replace_file

TASKS_DURING_A_RESTORE = ("restore", "renew", "uninstall")


class _HostCopy(msgspec.Struct):
    """It is signed, because it decides which hosts get certificates."""

    signature: str
    description: msgspec.Raw


def catch_up(deployment: Deployment) -> None:
    """Learn what the hosts and the cluster know, before a plan is made. This writes nothing."""
    if not deployment.exists:
        return
    if task := unfinished_task(deployment.path):
        deployment.report(f"note: the last task, comity deploy {task}, did not finish")
    own = deployment.description
    _read_copies(deployment)
    if not own.includes(deployment.description):
        deployment.report(f"note: the hosts have a newer description than {deployment.path}; using theirs")
    deployment.observe_members()
    for line in observation.observe_settings(deployment):
        deployment.report(f"note: {line}")
    observation.observe_backup(deployment)
    deployment.follow_backup()


def learn(deployment: Deployment, copy: Description) -> None:
    """Catch up with the authenticated copy in the backup that a restore will read. This writes nothing."""
    own = deployment.description
    deployment.former_members = [*own.members, *copy.members]
    if copy.authority != own.authority:
        return
    found = (observation.installed(deployment, each) for each in deployment.nodes())
    if copy.cluster_id != own.cluster_id and any(each and each.data_id for each in found):
        # That cluster has revoked these nodes, which must keep running if the restore fails.
        others = (at._replace(revoked=at.revoked and at.kind != NODE) for at in copy.certificates)
        deployment.pki.issued = list(merge_certificates(others, deployment.pki.issued))
        return
    _accept(deployment, copy)
    _read_copies(deployment)
    observation.observe_settings(deployment)


def record_restore(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Describe a new cluster, whose data has replaced that of the old one."""
    members = (Member(at.id, at.address, at.host.destination, deployment.settings_for(at)) for at in nodes)
    deployment.description = deployment.description.changed(
        cluster_id=secrets.token_hex(16),
        founded_s=max(int(time.time()), deployment.description.founded_s + 1),
        is_restoring=True,
        members=tuple(sorted(members, key=lambda each: each.id)),
    )
    (deployment.path / UNFINISHED_FILE).unlink(missing_ok=True)
    deployment.save()
    (deployment.path / NEXT_KEY_FILE).unlink(missing_ok=True)


def run(deployment: Deployment, task: str, plan: Plan, agrees: Callable[[], bool]) -> None:
    """Run a plan. Record the intention first, and afterwards what the cluster has become."""
    before = deployment.nodes() if deployment.exists else []
    deployment.task, has_begun = task, False

    def forget_key() -> None:
        if task not in TASKS_DURING_A_RESTORE:
            (deployment.path / NEXT_KEY_FILE).unlink(missing_ok=True)

    def begin() -> None:
        nonlocal has_begun
        has_begun = True
        if deployment.exists:
            forget_key()
            deployment.save()
            intention = Intention(task, [step.text for step in plan.steps])
            replace_file(deployment.path / INTENTION_FILE, msgspec.json.encode(intention) + b"\n")

    try:
        plan.run(deployment.report, agrees, begin)
    except CommandError:
        if has_begun and deployment.exists:
            with _warning(deployment, "cannot record what has changed"):
                forget_key()
                _record_result(deployment, before)
        raise
    forget_key()
    if task not in TASKS_DURING_A_RESTORE:  # The operator may have finished one by hand, with fewer nodes.
        deployment.description = deployment.description.changed(is_restoring=False)
    _record_result(deployment, before)
    (deployment.path / INTENTION_FILE).unlink(missing_ok=True)


def _record_result(deployment: Deployment, before: Sequence[Node]) -> None:
    deployment.forget_facts()
    has_leader = deployment.observe_members()
    if not deployment.has_formed:
        return
    observation.observe_settings(deployment)
    observation.observe_backup(deployment)
    deployment.save()
    text = encode(deployment.description).strip()
    copy = msgspec.json.encode(_HostCopy(_signature(deployment, text), msgspec.Raw(text))) + b"\n"
    members = deployment.nodes()
    for node in {each.place: each for each in (*before, *members)}.values():
        # A stopped former member shows an outdated directory where the cluster has gone.
        if (found := observation.installed(deployment, node)) and (node in members or not found.is_active):
            with _warning(deployment, f"{node} keeps an older description until the next task"):
                if found.description.encode() != copy:
                    node.host.write(f"{node.service.secrets}/{DESCRIPTION_FILE}", copy)
                if has_leader and node in members:
                    expectations.record(node.host, node.service, has_backup=bool(deployment.backup_target()))
    if missed := sorted(map(str, deployment.unreachable & {each.host for each in members})):
        deployment.report(
            f"warning: cannot update the copy of {DESCRIPTION_FILE} on {', '.join(missed)}; "
            "the next task retries"
        )
    services = [] if deployment.description.is_restoring else list(observation.backup_services(deployment))
    with _warning(deployment, "the backup keeps an older description until the next task"):
        for host, _ in services:
            host.write(f"{BACKUP_SERVICE.secrets}/{DESCRIPTION_FILE}", copy)
        if services:
            target_copy.store(deployment)


@contextmanager
def _warning(deployment: Deployment, text: str) -> Iterator[None]:
    try:
        yield
    except (CommandError, OSError) as error:
        deployment.report(f"warning: {text}: {error}")


def _signature(deployment: Deployment, text: bytes) -> str:
    return hmac.new(derived_key(deployment.pki, "description"), text, "sha256").hexdigest()


def _read_copies(deployment: Deployment) -> None:
    """Merge the hosts' copies, and then those of the further hosts that they name.

    A former member's host may serve a practice restore by now. So a later cluster counts only once the
    copies of this one have nothing more to say, and if at least as many hosts belong to it.
    """
    while True:
        own = deployment.description
        copies = [each for each in _signed_copies(deployment) if each.founded_s >= own.founded_s]
        counts = Counter(each.cluster_id for each in copies)
        unknown = (each for each in copies if each.cluster_id == own.cluster_id and not own.includes(each))
        chosen = next(unknown, max((own, *copies), key=lambda at: (counts[at.cluster_id], at.founded_s)))
        if own.includes(chosen):
            return
        _accept(deployment, chosen)


def _signed_copies(deployment: Deployment) -> Iterator[Description]:
    stored = {(str(host), found.description) for host, found in observation.backup_services(deployment)}
    for node in deployment.nodes():
        with suppress(CommandError):
            stored.add((str(node.host), deployment.facts(node).node.description))
    for _, text in sorted(stored):
        with suppress(ValueError):
            signed = msgspec.json.decode(text, type=_HostCopy)
            body = bytes(signed.description)
            if hmac.compare_digest(signed.signature.encode(), _signature(deployment, body).encode()):
                yield decode(body)


def _accept(deployment: Deployment, copy: Description) -> None:
    deployment.description = merged = merge(copy, deployment.description)
    deployment.pki.issued = list(merge_certificates(merged.certificates, deployment.pki.issued))
    for member in merged.members:
        if member.login:
            deployment.logins.nodes.setdefault(member.address, deployment.host_of(member.login).destination)
    deployment.follow_backup()
