"""`comity import --follow`: set up a follower, show its progress, and report how it ended."""

import json
import os
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import chain, islice
from typing import Any

import redis
import typer

from comity.backup.errors import BackupError
from comity.cli.import_report import has_all_arrived, left_behind_lines, problem_lines, report_fields
from comity.cli.partial_import import name_unfinished
from comity.cli.progress import pluralize
from comity.formats.keyspace_names import store_key
from comity.observe.status import decode_status
from comity.ops.errors import CommandError
from comity.ops.follow import choice, markers, redis_block
from comity.ops.follow.choice import FollowOptions
from comity.ops.follow.control import ControlServer
from comity.ops.follow.cutover_record import CutoverRecord
from comity.ops.follow.follower import Follower
from comity.ops.follow.markers import FollowerLock, Marker, Side
from comity.ops.follow.requests import Finished, Status
from comity.ops.follow.source import SourceLostKeysError
from comity.ops.follow.standby import StandbyError
from comity.ops.importer.identity import require_other_data
from comity.ops.importer.left_behind import Setup
from comity.ops.transfer.destination import open_target
from comity.ops.transfer.report import ImportReport
from comity.ops.transfer.servers import SourceServers, options_by_address, parse_address
from comity.ops.transfer.shortfalls import DROP_SIBLINGS, ShortfallError
from comity.ops.transfer.stores import describe
from comity.ops.transfer.target import Target
from comity.security.redaction import redact_url
from comity.server.errors import StartError
from comity.store.errors import StoreError
from comity.system.signals import exit_on_termination

REFRESH_S, JSON_EVERY_S, LINE_EVERY_S = 0.25, 1.0, 10.0
START_TIMEOUT_S = 30.0
MAX_FORWARDED_PROBLEMS = 20
"""The number of lines about missing data that `comity cutover` shows."""


def follow_until_finished(options: FollowOptions, servers: SourceServers | None, as_json: bool) -> bool:
    """Follow `servers`, or else a backup, until a cutover. Return whether everything arrived."""
    try:
        with exit_on_termination():
            return _follow(options, servers, as_json)
    except (BackupError, StandbyError, StartError, StoreError) as error:
        raise CommandError(str(error), 2) from None


def _follow(options: FollowOptions, servers: SourceServers | None, as_json: bool) -> bool:
    began_s, pattern = time.monotonic(), options.match.encode(errors="surrogateescape")
    if options.standby and not options.selects_all:
        raise CommandError("--standby copies all keys; omit --match and any database number", 2)
    follower: Follower | None = None

    def waiting(reason: str) -> None:
        if follower is not None:
            follower.note_waiting(reason)
        elif time.monotonic() > began_s + START_TIMEOUT_S:
            raise CommandError(reason, 2)

    with ExitStack() as stack:
        target = open_target(
            options.url,
            master=options.url_master,
            match=pattern,
            databases=options.databases,
            waiting=waiting,
        )
        stack.callback(target.close)
        stack.callback(lambda: name_unfinished(target.unfinished.listed()))
        lock = stack.enter_context(closing(FollowerLock(_marker(options, servers, target))))
        stack.callback(setattr, tempfile, "tempdir", tempfile.tempdir)
        tempfile.tempdir = lock.temporary_directory
        record = CutoverRecord(target) if target.limits.is_comity and not options.standby else None
        if record:
            record.require_none()
        _check_destination(options, servers, target, lock.is_resuming)
        setup = _setup_of(servers) if not options.standby else None
        after_closing = stack.enter_context(ExitStack())
        follower = stack.enter_context(choice.open_follower(options, servers, target, _tell))
        server = stack.enter_context(ControlServer(markers.socket_of(lock.path), follower))
        lock.write_marker()
        resuming = "resuming; " if lock.is_resuming else ""
        _tell(f"{resuming}to finish, run `comity cutover` on this machine")
        for line in left_behind_lines(setup.missing_from(partial(target.call, 0)) if setup else ()):
            _tell(line)
        try:
            with _showing(follower.status, as_json):
                ending, finished = follower.run(partial(_objection, target.report, options.database))
        except KeyboardInterrupt, SystemExit:
            _tell("stopped before a cutover; repeat the command to resume")
            raise
        except ShortfallError:
            lock.abandon()
            raise
        except SourceLostKeysError:
            lock.finish(has_source_lost_keys=True)
            raise
        lock.finish()
        if record and (error := record.write()):
            _tell(f"warning: cannot record the cutover ({error}); other machines could repeat the import")
        unsaved: dict[str, str] = {}
        if ending.blocks_writes and servers and not servers.is_comity:
            unsaved = redis_block.save(servers)
            if follower.status().final_scan_s:  # Closing a scan restores the source's notifications.
                after_closing.callback(redis_block.save, servers)
        target.report.left_behind = setup.missing_from(partial(target.call, 0)) if setup else []
        answer, seconds = partial(server.answer, ending), time.monotonic() - began_s
        return _report_end(target.report, finished, unsaved, answer, options.database, seconds, as_json)


def _setup_of(servers: SourceServers | None) -> Setup | None:
    return Setup.of(servers.connection(servers.masters[0]).call) if servers else None


def _report_end(
    report: ImportReport,
    finished: Finished,
    unsaved: dict[str, str],
    answer: Callable[[dict[str, Any]], object],
    database: int | None,
    seconds: float,
    as_json: bool,
) -> bool:
    """Answer the cutover and print the result. `unsaved` has the nodes that would forget their block."""
    is_complete = has_all_arrived(report, database)
    result = report_fields(report, seconds, dry_run=False)
    result |= {"complete": is_complete, "pause_s": round(finished.pause_s, 3), "as_of_ms": finished.as_of_ms}
    warnings = [
        f"warning: {node} will accept writes again if it restarts, because it cannot save its block "
        f"({reason}); move every writer, or keep it from restarting"
        for node, reason in unsaved.items()
    ]
    answer({**result, "problems": [*islice(problem_lines(report), MAX_FORWARDED_PROBLEMS), *warnings]})
    text = f"finished: the destination has {pluralize(report.keys, 'key')}"
    typer.echo(json.dumps({"phase": "finished", **result}) if as_json else text)
    for line in chain(problem_lines(report), warnings):
        typer.echo(line, err=True)
    return is_complete


def _objection(report: ImportReport, database: int | None) -> str:
    """Return why a cutover or promotion would end with exit code 1, or ""."""
    if has_all_arrived(report, database):
        return ""
    lines = list(islice(problem_lines(report), MAX_FORWARDED_PROBLEMS))
    if report.rejected_count > len(lines):
        lines.append(f"and {report.rejected_count - len(lines):,} more; `comity import --dry-run` lists keys")
    advice = (
        "Fix these problems, and restart the import if they are still listed. "
        "To go ahead without this data, run `comity cutover --force` or `comity promote --allow-loss`."
    )
    return "\n".join(["the destination would lack some data", *lines, advice])


def _tell(text: str) -> None:
    typer.echo(text, err=True)


def _marker(options: FollowOptions, servers: SourceServers | None, target: Target) -> Marker:
    url, given = redact_url(options.source), markers.side_of_destination(options.url)
    source = _side(url, servers, _addresses_in(options.source)) if servers else Side(url, [url.rstrip("/")])
    destination = _side(given.url, target.servers, given.addresses)
    pair = [*next(iter(options.databases.items()))] if options.databases else None
    marker = Marker(source, destination, options.match, pair, os.getpid(), is_standby=options.standby)
    if servers is None and not options.primary:
        return marker
    url = url if servers else redact_url(options.primary)
    back = [
        "comity",
        "import",
        _with_database(given.url, pair[1] if pair else None),
        "--url",
        _with_database(url, pair[0] if pair else None),
    ]
    back += ["--follow", "--replace-all"]
    if options.standby:
        back.append("--standby")
    back += [DROP_SIBLINGS] if DROP_SIBLINGS in options.accepted else []
    back += ["--database", "0"] if pair and not pair[1] else []
    back += ["--match", options.match] if options.match != "*" else []
    back += ["--master", options.url_master] if options.url_master else []
    back += ["--url-master", options.master] if options.master else []
    return marker._replace(lift_command=_lift_command(url, options.master), way_back=shlex.join(back))


def _addresses_in(url: str) -> list[str]:
    """Return all addresses of a source, so that its marker is found whichever of them answers."""
    each = options_by_address(url)
    return markers.addresses_of((one.get("host", "localhost"), one.get("port", 6379)) for one in each)


def _side(url: str, servers: SourceServers, given: Iterable[str] = ()) -> Side:
    status = servers.connection(servers.masters[0]).call(b"COMITY.STATUS") if servers.is_comity else None
    nodes = decode_status(status).addresses.values() if isinstance(status, bytes) else ()
    members = [parse_address(node.redis, servers.seed[0]) for node in nodes if node.redis]
    addresses = sorted({*given, *markers.addresses_of([servers.seed, *servers.masters])})
    return Side(url, addresses, markers.addresses_of(members))


def _with_database(url: str, database: int | None) -> str:
    """Return a URL with this database, or with none."""
    scheme, _, rest = url.partition("://")
    if scheme == "unix":
        return url
    location, mark, query = rest.partition("?")
    login, at, hosts = location.rpartition("@")
    hosts = hosts.partition("/")[0]
    return f"{scheme}://{login}{at}{hosts}{'' if database is None else f'/{database}'}{mark}{query}"


def _lift_command(url: str, master: str) -> str:
    return shlex.join(
        ["comity", "cutover", "--lift", _with_database(url, None), *(["--master", master] if master else [])]
    )


def _check_destination(
    options: FollowOptions, servers: SourceServers | None, target: Target, is_resuming: bool
) -> None:
    """Raise `CommandError` or `ValueError` if following would fail, or delete data without consent."""
    if options.standby and not (target.limits.is_comity and (servers is None or servers.is_comity)):
        raise CommandError("--standby needs comity on both sides", 2)
    url = markers.side_of_destination(options.url).url
    if not options.standby and choice.is_blocked(target.servers):
        lift = _lift_command(url, options.url_master)
        raise CommandError(
            f"a cutover has blocked the destination's writes; once no client uses it, run `{lift}`", 2
        )
    if servers is not None:
        require_other_data(servers, target)
    is_source_empty = servers is not None and _is_known_empty(servers)
    # Only comity records a cutover. For any other destination, the source's block is the sign of one.
    was_cut_over = not (is_resuming or target.limits.is_comity) and servers and choice.is_blocked(servers)
    if (is_resuming or options.replace_all) and not (is_source_empty or was_cut_over):
        return
    has_keys = any(keys for database in target.key_databases() for keys in target.keys(database))
    stores = _endangered_stores(servers, target)
    if (has_keys or (stores and options.standby)) and is_source_empty:
        raise CommandError(
            f"the source is empty, so --follow would delete the keys of {url}; the source comes first, "
            "and --url names the destination. If both are correct, delete those keys yourself",
            2,
        )
    if has_keys and was_cut_over:
        raise CommandError(
            f"a cutover has blocked the source's writes, so following it would undo later writes to {url}; "
            f"if you want that, run `{_lift_command(redact_url(options.source), options.master)}` first",
            2,
        )
    if is_resuming or options.replace_all:
        return
    if stores:
        when = "" if options.standby else " if the source has or gets one of that name"
        raise CommandError(
            f"--follow replaces {describe(stores[0])} at {url}{when}; pass --replace-all to accept that", 2
        )
    if has_keys or (options.selects_all and target.libraries()):
        raise CommandError(
            f"the destination {url} has {'keys' if has_keys else 'function libraries'}, and --follow deletes "
            "or overwrites all that differ from the source; pass --replace-all if you want that",
            2,
        )


def _endangered_stores(servers: SourceServers | None, target: Target) -> list[bytes]:
    """Return the destination's etcd stores that have keys, if the source can have stores too.

    The source's own are not known yet: format 17 does not mark them, and a front may create one later.
    """
    if not (target.takes_stores and (servers is None or servers.is_comity)):
        return []
    names = sorted(target.limits.stores)
    return [name for name in names if target.call(0, b"REV.CARD", store_key(name.decode()))]


def _is_known_empty(servers: SourceServers) -> bool:
    try:
        return not (servers.databases() or servers.find_stores()) and not servers.unlisted_databases
    except redis.ResponseError:
        return False


@contextmanager
def _showing(status: Callable[[], Status], as_json: bool) -> Iterator[None]:
    """Show the progress from another thread: in place on a terminal, and otherwise as lines."""
    stop, in_place = threading.Event(), sys.stdout.isatty() and not as_json

    def show() -> None:
        shown, due_s = None, 0.0
        while not stop.wait(REFRESH_S):
            now, now_s = status(), time.monotonic()
            state = now.phase, now.problem, bool(now.rejected)
            if in_place:
                typer.echo(f"\r\x1b[K{now.describe()[: shutil.get_terminal_size().columns - 1]}", nl=False)
            elif state != shown or now_s >= due_s:
                shown, due_s = state, now_s + (JSON_EVERY_S if as_json else LINE_EVERY_S)
                typer.echo(json.dumps(now._asdict()) if as_json else now.describe())
        if in_place:
            typer.echo("\r\x1b[K", nl=False)

    thread = threading.Thread(target=show, name="follow-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(REFRESH_S)
