"""Decides what `comity deploy restore` does: start a restore, continue one, call one finished, or refuse.

Nothing here reads a host, a file or the clock, so a test can enumerate the situations. Two rules guard data:

- Once a restore has reached `SWAPPED`, its cluster may have accepted writes. Only --again, or other options
  after it has finished, move data again.
- Only --from or --at selects a backup that a later one has replaced.
"""

import shlex
import time
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from comity.backup.errors import BackupError, format_time
from comity.backup.lineage import STAMP_FORMAT, root_of
from comity.ops.deploy.checks import OUTDATED_ADVICE
from comity.ops.deploy.description import Description
from comity.ops.deploy.plan import refuse
from comity.ops.deploy.restore.choice import Backups, Found
from comity.ops.deploy.restore.record import (
    AGAIN_ADVICE,
    BUILT,
    FINISHED,
    RECORD_FILE,
    SWAPPED,
    Record,
    Request,
)
from comity.ops.deploy.restore.source import Source, choose_time_ms, next_target
from comity.ops.errors import CommandError
from comity.ops.hosts.backup import archive_directory
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE

REPEAT_WITHIN_S = 3600
"""After this long, the same command may be meant for a new disaster rather than for the recorded one."""


@dataclass(frozen=True, kw_only=True)
class Remains:
    """What is left of an earlier restore: on its first host, or once it has finished, in its cluster."""

    error: str = ""
    """Why that host or that cluster does not answer."""
    has_data: bool = False
    """Whether the host has the restored data where the restore's stage has left it."""
    cluster_id: str = ""
    has_backup: bool = False


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What the decision depends on. It has `remains` if there is a `pending_record`, or else `backups`."""

    directory: Path
    now_s: float
    has_leader: bool
    last: Record | None
    targets: tuple[str, ...]
    """The cluster's backup according to the directory, and then according to any adopted description."""
    remains: Remains | None = None
    backups: Backups | None = None
    """What the reachable hosts can read, beginning at `first_url`."""
    predecessors: tuple[Found, ...] = ()
    """The backups from which one without a description may take it."""
    at_ms: int | None = None
    """The time that --at names."""


@dataclass(frozen=True, kw_only=True)
class Start:
    """Begin a new restore, or a practice."""

    stamp: str
    source: str
    found: Found | None
    """The source, unless no host could list it."""
    target: str
    present: str
    """The backup of the cluster that is replaced."""
    replaced: tuple[Found, ...]
    """The backups whose successor is `target`."""
    description: Description | None
    """The description to adopt."""
    later: Description | None
    """That of a later backup. A return to an earlier one undoes no revocation, and frees no node ID."""
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class Continue:
    """Do what remains of an interrupted restore."""

    record: Record

    @property
    def moves_data(self) -> bool:
        """Whether the old data has yet to be replaced."""
        return self.record.stage == BUILT


@dataclass(frozen=True)
class Finished:
    """The command has already completed."""

    record: Record


@dataclass(frozen=True)
class Refuse:
    """Change nothing."""

    reason: str
    exit_code: int


Decision = Start | Continue | Finished | Refuse


def decide(situation: Situation, request: Request, *, again: bool = False) -> Decision:
    """Return what to do. A `Start` also needs its `recovery_point_ms`."""
    try:
        if last := pending_record(situation, request, again=again):
            return _resume(situation, request, last)
        return _start(situation, request)
    except CommandError as error:
        return Refuse(str(error), error.exit_code)


def pending_record(situation: Situation, request: Request, *, again: bool) -> Record | None:
    """Return the earlier restore that the command repeats, or that is in its way."""
    if request.practice:
        return situation.last if is_under_way(situation.last, has_leader=situation.has_leader) else None
    last = _valid_record(situation, request)
    return last if last and not again and (last.stage == SWAPPED or last.request == request) else None


def is_under_way(last: Record | None, *, has_leader: bool) -> bool:
    """Return whether a restore has stopped the old cluster, and has yet to complete the new one."""
    return last is not None and (last.stage == SWAPPED or (last.stage == BUILT and not has_leader))


def under_way_error(directory: Path) -> str:
    """Return the error of a task that cannot run while a restore `is_under_way`."""
    return (
        "a restore is unfinished; repeat comity deploy restore with the same options, or if you have "
        f"finished it by hand, delete {directory / RECORD_FILE}"
    )


def first_url(situation: Situation, request: Request) -> str:
    """Return the backup at which the search for the source begins."""
    return request.source or _unfinished_source(situation, request) or situation.targets[0]


def _valid_record(situation: Situation, request: Request) -> Record | None:
    last = None if request.practice else situation.last
    if (
        last
        and last.stage == BUILT
        and (situation.has_leader or (_is_old(situation, last) and not request.at))
    ):
        return None  # The old cluster may have been running since, so the backup may have a later point.
    return last


def _is_old(situation: Situation, last: Record) -> bool:
    return situation.now_s - last.saved_s > REPEAT_WITHIN_S


def _unfinished_source(situation: Situation, request: Request) -> str:
    last = _valid_record(situation, request)
    return last.source if last and last.stage != FINISHED else ""


# -- an earlier restore


def title_of(record: Record) -> str:
    """Name a saved restore in a message."""
    assert record.restored is not None
    return f"the restore to {format_time(record.restored.at_ms)} UTC"


def _resume(situation: Situation, request: Request, last: Record) -> Continue | Finished:
    remains = situation.remains
    assert remains is not None
    if request.practice:
        refuse(under_way_error(situation.directory))
    if last.stage == FINISHED:
        if doubt := "had the same options" if _is_old(situation, last) else _doubt_about(last, remains):
            refuse(f"{title_of(last)} {doubt}; {AGAIN_ADVICE}")
        return Finished(last)
    if request != last.request:  # Only --backup may be corrected. It may be what has stopped the restore.
        if not request.target or request != replace(last.request, target=request.target):
            refuse(
                "an unfinished restore had other options, and its cluster may have accepted writes; repeat "
                "that command, or to start over, pass --again"
            )
        _check_target(request.target, last.source)
        last = replace(last, request=request, target=request.target)
    if remains.error:
        refuse(remains.error)
    if not remains.has_data:  # The node would start a new, empty cluster.
        node, address = last.first
        refuse(f"node {node} on {address} no longer has the data of {title_of(last)}; {AGAIN_ADVICE}")
    return Continue(last)


def _doubt_about(last: Record, remains: Remains) -> str:
    """Return why the running cluster may not be the one that a finished restore has made, or ""."""
    if remains.error:
        return f"had finished, but now {remains.error}"
    if not remains.cluster_id or last.cluster_id not in ("", remains.cluster_id):
        return "had finished, but the nodes no longer have its data"
    if not last.cluster_id and not remains.has_backup:  # An earlier release has written the record.
        return "had finished, but the nodes may have lost its data"
    return ""


# -- a new restore


def _start(situation: Situation, request: Request) -> Start:
    backups, stamp = situation.backups, time.strftime(STAMP_FORMAT, time.gmtime(situation.now_s))
    assert backups is not None
    url = backups.known
    if not request.source:
        is_in_use = situation.has_leader or bool(_unfinished_source(situation, request))
        url = backups.choose(situation.at_ms, is_in_use=is_in_use, hosts=request.hosts)
    latest = backups.latest[0].url if len(backups.latest) == 1 else url
    present = situation.targets[-1] if request.source else latest
    target = request.target or next_target(present, stamp)
    _check_target(target, url, *situation.targets)
    found, described, later = backups.found.get(url), None, None
    if found and not situation.has_leader and not request.practice:  # A running cluster describes itself.
        described = _with_description(found, situation.predecessors)
        later = backups.found[latest] if latest != url else None
    ended = (url,) if request.source else (url, latest)
    ignored = (
        f"{each.flaw}; it is ignored, so check the members, settings and revocations afterwards"
        for each in (described, later)
        if each and each.flaw
    )
    return Start(
        stamp=stamp,
        source=url,
        found=found,
        target=target,
        present=present,
        replaced=tuple(each for at, each in backups.found.items() if at in ended),
        description=described.description if described else None,
        later=later.description if later else None,
        warnings=(*backups.warnings(url), *ignored),
    )


def _with_description(chosen: Found, others: tuple[Found, ...]) -> Found | None:
    """Return the backup, or else its nearest predecessor that has a description. An unfinished task stores
    none in a new backup.
    """
    new = chosen.generation

    def is_linked(old: Found) -> bool:
        return any(link.url == new.url for link in old.generation.links)

    related = (each for each in others if is_linked(each) or root_of(each.generation.url) == root_of(new.url))
    earlier = [each for each in related if each.generation.last_ms < new.first_ms]
    earlier.sort(key=lambda each: (is_linked(each), each.generation.last_ms), reverse=True)
    return next((each for each in (chosen, *earlier) if each.description or each.flaw), None)


def _check_target(target: str, *used: str) -> None:
    try:
        archive_directory(target)
    except (BackupError, ValueError) as error:
        refuse(str(error), 2)
    if target.rstrip("/") in (each.rstrip("/") for each in used):
        refuse("a restored cluster needs a new target for its backup; correct --backup", 2)


def _command_of(request: Request) -> str:
    """Return the operator's command, without the options that choose a recovery point."""
    words = ["comity", "deploy", "restore", *request.hosts]
    words += ["--package", "WHEEL"] if request.hosts else []
    values = {"--from": request.source, "--backup": request.target, "--users": request.users}
    words += [word for pair in values.items() if pair[1] for word in pair]
    flags = {
        "--engines": request.engines,
        "--skip-external": request.skip_external,
        "--practice": request.practice,
    }
    return shlex.join([*words, *filter(flags.get, flags)])


def recovery_point_ms(situation: Situation, request: Request, start: Start, source: Source) -> int | None:
    """Return the time to restore, given what the host that will read the backup sees. None is the latest.

    Raises `CommandError` if that host gives reason to doubt the choice of the backup.
    """
    seen, at_ms = source.archive, situation.at_ms
    assert situation.backups is not None
    if seen.own_target:
        refuse(f"{BACKUP_OPTIONS_FILE} sets BACKUP_URL; remove that line, and pass its URL as --from")
    if start.found is None and not request.source:  # It would be restored without a look at its successors.
        reason = situation.backups.summary(start.source)
        refuse(f"cannot list {start.source}: {reason}; correct that, or choose a backup with --from")
    installed = seen.installed_target.rstrip("/")
    if not (request.source or _unfinished_source(situation, request)) and installed not in (
        "",
        start.present,
    ):
        refuse(
            f"the backup on {source.host} goes to {installed}, but {situation.directory} leads to "
            f"{start.present}; {OUTDATED_ADVICE}, or choose the backup with --from"
        )
    listed_ms = start.found.generation.spans_ms if start.found else None
    spans_ms = listed_ms if seen.spans_ms is None else seen.spans_ms
    if spans_ms is None or request.partial:
        return at_ms
    chosen_ms = choose_time_ms(start.source, spans_ms, at_ms)
    if chosen_ms == spans_ms[-1][1] and (at_ms is None or at_ms > chosen_ms):
        if seen.later_writes:
            refuse(seen.later_writes.refusal(_command_of(request)))
        listed = start.found.generation if start.found else None
        if seen.spans_ms is None and listed and listed.is_last_restorable and listed.last_ms > chosen_ms:
            return None  # A listing cannot tell whether the partial points have writes, so the restore does.
    if seen.spans_ms is None and start.found and (at_ms is None or all(last < at_ms for _, last in spans_ms)):
        # A listing lacks the log positions that order several runs, so the restore itself finds the latest
        # point. It does not go back past a damaged one: the plan must show such a loss.
        listed = start.found.generation
        if len(listed.last_numbers) > 1 and listed.is_last_restorable:
            return None
    return chosen_ms
