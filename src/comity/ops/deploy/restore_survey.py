"""Reads the targets before a restore: which backup is the latest, and what its cluster was like."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from comity.backup.errors import BackupError
from comity.backup.lineage import root_of
from comity.ops.deploy import programs, records, target_copy
from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.description import Description, merge_certificates
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import Plan, Report, refuse
from comity.ops.deploy.programs import Release
from comity.ops.deploy.restore_choice import Backups, Found
from comity.ops.deploy.target_access import Access
from comity.ops.errors import CommandError


class Survey(NamedTuple):
    """The chosen backup, and the environment variables that reach it."""

    url: str
    latest_url: str
    """The end of its line of successors. It differs for a restore to an earlier time."""
    found: Found | None
    options: str
    warnings: list[str]
    error: str
    """Why the backup was not `found`."""
    replaced: tuple[Found, ...] = ()
    """The backups at `url` and `latest_url`."""


def survey_backups(
    deployment: Deployment,
    known: str,
    readers: Callable[[], Sequence[Access]],
    choose: Callable[[Backups], str],
    *,
    learns: bool,
    past: Sequence[str] = (),
) -> Survey:
    """Choose a backup. If the deployment `learns`, it catches up with that backup's description, which may
    name further `readers` with later backups. Raises `NoProgramError` or `CommandError`.
    """
    accesses = {str(each.host): each for each in readers()}
    while True:
        backups = Backups(known, list(accesses.values()), past)
        url = choose(backups)
        found, warnings = backups.found.get(url), backups.warnings(url)
        if found and learns:
            warnings += _learn(deployment, backups, found, list(accesses.values()))
        further = {str(each.host): each for each in readers()}
        if further.keys() <= accesses.keys():
            options = next((each.options for each in accesses.values()), "")
            error = "" if found else f"cannot list {url}: {backups.summary(url)}"
            latest_url = backups.latest[0].url if len(backups.latest) == 1 else url
            replaced = tuple(each for at, each in backups.found.items() if at in (url, latest_url))
            return Survey(url, latest_url, found, options, warnings, error, replaced)
        accesses = further | {name: each for name, each in accesses.items() if name not in further}


def past_targets(deployment: Deployment) -> list[str]:
    """Return the URLs of the backups that the deployment had before its present one."""
    urls = [each.target for each in deployment.description.backups]
    return [each for each in urls if each != urls[-1]]


def _learn(deployment: Deployment, backups: Backups, chosen: Found, accesses: Sequence[Access]) -> list[str]:
    """Return warnings. A description that fails its check must not keep the data from being restored."""
    try:
        if described := target_copy.read(chosen.archive) or _inherited(deployment, chosen, accesses):
            records.learn(deployment, described)
        # A return to an earlier backup undoes no revocation, and frees no node ID.
        last = backups.found[backups.latest[0].url] if len(backups.latest) == 1 else chosen
        own, later = deployment.description, None if last is chosen else target_copy.read(last.archive)
        if later and later.authority == own.authority:
            certificates = merge_certificates(own.certificates, later.certificates)
            records.learn(deployment, own.changed(certificates=certificates))
    except BackupError as error:
        return [f"{error}; it is ignored, so check the members, settings and revocations afterwards"]
    return []


def _inherited(deployment: Deployment, chosen: Found, accesses: Sequence[Access]) -> Description | None:
    """Return the description in a backup's predecessor. An unfinished task stores none in a new backup."""
    new, earlier = chosen.generation, []
    with suppress(CommandError):
        for each in Backups(deployment.backup_target(), accesses).found.values():
            old = each.generation
            is_linked = any(link.url == new.url for link in old.links)
            if old.last_ms < new.first_ms and (is_linked or root_of(old.url) == root_of(new.url)):
                earlier.append((is_linked, old.last_ms, each.archive))
    earlier.sort(key=lambda each: each[:2], reverse=True)
    return next(filter(None, (target_copy.read(archive) for _, _, archive in earlier)), None)


@dataclass(kw_only=True)
class _Preparation(Plan):
    """Steps that lose nothing, and without which the `rest` cannot be planned."""

    rest: Callable[[], Plan]

    def run(self, report: Report, agrees: Callable[[], bool], begin: Callable[[], object] = str) -> None:
        super().run(report, agrees)
        plan = self.rest()
        plan.show(report)
        plan.run(report, agrees, begin)
        self.result = plan.result


def plan_reader(host: Host, release: Release | None, rest: Callable[[], Plan]) -> Plan:
    """Plan to give a blank host the program that reads a bucket, and then to make the restore's own plan."""
    if release is None:
        refuse(f"{host} has no working comity; pass a wheel as --package, or install it in /opt/comity")
    programs.check(host, programs.survey(host, release), release)
    plan = _Preparation("reading the backup", rest=rest)
    plan.add(f"put {release} on {host}, to read the backup", partial(programs.put, host, release))
    plan.warnings.append("the rest of the plan depends on the backup; it is shown before the restore begins")
    return plan
