"""Sums up a cluster's health: one line for the whole, one for each area, and the list of problems."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from comity.node.runtime.alert_rules import etcd_fronts_in
from comity.node.status.problems import PROBLEM, UNKNOWN, WARNING, Problem, find_problems
from comity.node.status.survey import Report, Survey, name_nodes
from comity.observe.availability import list_keyspaces
from comity.units import DAY_S

HEALTHY, DEGRADED, UNAVAILABLE = "healthy", "degraded", "unavailable"


class HealthVerdict(NamedTuple):
    """What `comity status` begins with, and what the dashboard shows at its top."""

    state: str
    """`HEALTHY`, `DEGRADED`, `UNAVAILABLE` or `UNKNOWN`. Warnings leave a cluster healthy."""
    headline: str
    areas: dict[str, str]
    """A summary of availability, the backup, certificates, versions and any etcd fronts."""
    problems: list[Problem]

    @property
    def unknown_areas(self) -> set[str]:
        """The areas that could not be checked, or not on every node."""
        return {area for area, text in self.areas.items() if UNKNOWN in text}


def judge(reports: Sequence[Report]) -> HealthVerdict:
    """Return the verdict on a cluster, given a report for each of its members."""
    survey = Survey(reports)
    problems = find_problems(survey)
    levels = Counter(each.level for each in problems)
    unserved = _unserved_keyspaces(survey)
    if unserved or not survey.answers:
        # The nodes that were not asked may form a majority.
        is_partial = bool(survey.unchecked) or any(each.name == "query-failed" for each in problems)
        state = DEGRADED if is_partial or _is_fault_local(survey) else UNAVAILABLE
    else:
        state = DEGRADED if levels[PROBLEM] else UNKNOWN if levels[UNKNOWN] else HEALTHY
    counts = [
        f"{levels[each]} {each}{'s' if levels[each] > 1 else ''}"
        for each in (PROBLEM, WARNING)
        if levels[each]
    ]
    ready = sum(status.ready and node not in survey.absences for node, status in survey.statuses.items())
    nodes = f"{ready} of {len(reports)} node{'s' if len(reports) > 1 else ''} ready"
    if survey.outsiders and survey.unchecked:
        verb = "are" if len(survey.outsiders) > 1 else "is"
        nodes = f"{name_nodes(survey.outsiders)} {verb} refused and cannot see the others"
    areas = {
        "availability": _availability(survey, unserved),
        "backup": _attention(problems, "backup") or _backup(survey),
        "certificates": _attention(problems, "tls") or _certificates(survey),
        "versions": _attention(problems, "versions") or _versions(survey),
    }
    if fronts := _etcd_fronts(survey):
        areas["etcd fronts"] = fronts
    return HealthVerdict(state, f"{state}: {', '.join([nodes, *counts])}", areas, problems)


def _attention(problems: Sequence[Problem], topic: str) -> str:
    return "needs attention" if any(each.topic == topic for each in problems) else ""


def _unserved_keyspaces(survey: Survey) -> list[str]:
    """Return the keyspaces that are faulty at every node that has answered."""
    known = [status.availability for status in survey.answers.values()]
    names = sorted({name for each in known for name in each})
    return [name for name in names if all(each[name].is_faulty for each in known if name in each)]


def _is_fault_local(survey: Survey) -> bool:
    """Return whether ready nodes that have not answered hold all that is faulty at those that have."""
    ready = {node for node, each in survey.measured.items() if each.ready and node not in survey.absences}
    groups = [(node, group) for node, each in survey.measured.items() for group in each.groups]
    faulty = {group.number for node, group in groups if node in survey.answers and group.trouble}
    held = {group.number for node, group in groups if node in ready}
    return bool(ready) and ready.isdisjoint(survey.answers) and faulty <= held


def _availability(survey: Survey, unserved: list[str]) -> str:
    if survey.outsiders:
        return f"{UNKNOWN}: {name_nodes(survey.outsiders)} cannot serve, and no other node has answered"
    known = {node: each for node, status in survey.answers.items() if (each := status.availability)}
    if not known:
        return "unknown: no node reports it"
    if unserved:
        can_read = all(each[name].reads for each in known.values() for name in unserved if name in each)
        return f"{name_nodes(known)} cannot {'write' if can_read else 'serve'} {list_keyspaces(unserved)}"
    text = "all keyspaces can be read and written"
    found = [each for keyspaces in known.values() for each in keyspaces.values()]
    if intended := [each for each in found if each.is_intended and not each.is_faulty]:
        first = min(intended, key=lambda each: each.reads)
        text = f"all keyspaces can be read; {first.reason}" if first.reads else first.reason
    faulty = [node for node, keyspaces in known.items() if any(each.is_faulty for each in keyspaces.values())]
    return f"{text}, but not at {name_nodes(faulty)}" if faulty else text


def _backup(survey: Survey) -> str:
    backups = [status.backup for status in survey.measured.values() if status.backup]
    if not backups:
        # Only a node that is in touch with the majority is sure to know of a backup.
        is_known = any(status.ready for status in survey.measured.values())
        return "none is running" if is_known else UNKNOWN
    if any(each.damage for each in backups):
        return "the newest recovery point cannot be restored"
    newest = min(backups, key=lambda each: (not each.newest_ms, each.age_ms))
    if not any(each.process or each.newest_ms for each in backups):
        return f"{UNKNOWN}: {newest.trouble or 'the backup process has not reported yet'}"
    if not newest.newest_ms:
        return "; ".join(filter(None, ("running, but without a recovery point", newest.trouble)))
    age = f"the newest recovery point is {newest.age_ms / 1000:.1f} s old"
    return "; ".join(filter(None, (age, newest.warning, newest.trouble)))


def _certificates(survey: Survey) -> str:
    ends_s = [status.certificate_ends_s for status in survey.measured.values() if status.certificate_ends_s]
    text = "no TLS"
    if ends_s:
        text = f"valid for {int((min(ends_s) - survey.alert_input.wall_s) // DAY_S):,} more days"
    return _qualified(text, set(survey.measured), survey)


def _versions(survey: Survey) -> str:
    text = ", ".join(sorted({status.version for status in survey.statuses.values()}))
    return _qualified(text, set(survey.statuses), survey)


def _etcd_fronts(survey: Survey) -> str:
    stores = etcd_fronts_in(survey.alert_input)
    return "; ".join(f"{fronts.describe()} for keyspace {name}" for name, fronts in stores.items())


def _qualified(text: str, checked: set[int], survey: Survey) -> str:
    """Say for which members a summary is not known to hold."""
    if not checked:
        return UNKNOWN
    missing = survey.reports.keys() - checked
    return f"{text}; unknown for {name_nodes(missing)}" if missing else text
