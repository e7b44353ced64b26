"""`comity cutover` and `comity promote`: tell a running `comity import --follow` to finish."""

import json
import os
import signal
import time
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from comity.cli.errors import exit_on_error, fail
from comity.cli.import_report import left_behind_lines, rejection_fields, rejection_line
from comity.cli.options import AsJson
from comity.cli.partial_import import name_unfinished
from comity.cli.progress import pluralize
from comity.ops.errors import CommandError
from comity.ops.follow import markers
from comity.ops.follow.control import ControlClient
from comity.ops.follow.markers import Marker
from comity.ops.follow.requests import Status

LINE_EVERY_S = 5.0
PROBLEM_TIMEOUT_S = 60.0
"""A cutover is given up if the follower cannot reach one of its sides for this long."""
FORCED_WARNING = (
    "warning: the data may not be that of any one instant. A transaction or database that the import "
    "was changing may be incomplete, and may lack older data too. The primary's maxmemory and client limits "
    "were not copied. For consistent data, restore the primary's backup. The old primary was not blocked, so "
    "keep clients away from it."
)

Destination = Annotated[
    str,
    typer.Option(
        "--url",
        envvar="COMITY_URL",
        metavar="redis://HOST:PORT",
        help="Select the import by its destination, if several imports are running.",
    ),
]
ProcessId = Annotated[
    int, typer.Option("--pid", help="Select the import by its process ID, if several share a destination.")
]


def cutover(
    url: Destination = "",
    status: Annotated[bool, typer.Option("--status", help="Only show the progress and lag.")] = False,
    writers_stopped: Annotated[
        bool, typer.Option("--writers-stopped", help="Skip the write block; the writers are stopped.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Cut over despite rejected keys.")] = False,
    lift: Annotated[str, typer.Option(metavar="URL", help="Lift this server's write block and exit.")] = "",
    master: Annotated[str, typer.Option(help="With --lift, the sentinel's master.")] = "",
    max_lag: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            help="Block writes once the lag is at most this many seconds.",
            show_default="1, or 2 from a backup",
        ),
    ] = None,
    pid: ProcessId = 0,
    as_json: AsJson = False,
) -> None:
    """Finish an `import --follow` that runs on this machine.

    Blocks writes on the source until you lift the block, and sends the last changes. Exit code 0 means that
    everything arrived.

    \b
    Example:
      comity cutover
      comity cutover --lift redis://old-host:6379
    """
    with exit_on_error("cutover"):
        if sum(map(bool, (status, writers_stopped, lift))) > 1:
            raise CommandError("--status, --writers-stopped and --lift cannot be combined", 2)
        if lift:
            _lift(lift, master, as_json)
        elif status:
            for path, marker in _followers(url, pid).items():
                _print_status(path, marker, as_json)
        else:
            request = {"are_writers_stopped": writers_stopped, "max_lag_s": max_lag, "is_forced": force}
            _finish("cutover", _followers(url, pid), request, as_json)


def promote(
    url: Destination = "",
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Promote the standby at --url without a running import. Some transactions may be left "
            "incomplete.",
        ),
    ] = False,
    allow_loss: Annotated[
        bool,
        typer.Option(
            "--allow-loss",
            help="Promote despite rejected keys, or a running primary that cannot be blocked and drained.",
        ),
    ] = False,
    pid: ProcessId = 0,
    as_json: AsJson = False,
) -> None:
    """Promote a standby whose primary is lost, and print how recent its data is.

    Run it where `import --follow --standby` runs. If the primary answers, this blocks its writes and
    fetches the last ones, as `comity cutover` does.

    \b
    Example:
      comity promote --url redis://standby-host:7001
    """
    with exit_on_error("promote"):
        if force:
            _force_promotion(url, allow_loss, as_json)
        else:
            _finish("promote", _followers(url, pid), {"is_promotion": True, "is_forced": allow_loss}, as_json)


def _force_promotion(url: str, allow_loss: bool, as_json: bool) -> None:
    import redis

    from comity.ops.follow import forced_promotion, standby
    from comity.ops.transfer.destination import open_target
    from comity.ops.transfer.stored_rejections import MAX_LISTED

    try:
        with closing(open_target(url)) as target:
            if not allow_loss:
                forced_promotion.require_lost_primary(partial(target.call, 0))
            as_of_ms = standby.promote(partial(target.call, 0))
            try:  # Only now can the follower add no more keys.
                target.limits.read_keyspaces()
                target.unfinished.load()
                rejections = target.stored_rejections.listed()
            except (redis.RedisError, OSError) as error:
                raise CommandError(
                    f"promoted the standby, but did not check its values: {error}", 1
                ) from None
            unfinished = target.unfinished.listed()
    except (redis.RedisError, OSError, ValueError, standby.StandbyError) as error:
        raise CommandError(str(error), 2 if isinstance(error, ValueError) else 1) from None
    held = f"had caught up to {_utc(as_of_ms)}, and may contain parts of later changes"
    text = f"promoted the standby; it {held if as_of_ms else 'had not finished its first copy'}"
    keys = [{"database": number, "key": key.decode(errors="backslashreplace")} for number, key in unfinished]
    fields = {"as_of_ms": as_of_ms, "incomplete_keys": keys, "rejected": [*map(rejection_fields, rejections)]}
    typer.echo(json.dumps(fields) if as_json else text)
    typer.echo(FORCED_WARNING, err=True)
    name_unfinished(unfinished)
    for each in rejections:
        typer.echo(rejection_line(each), err=True)
    if rejections:
        more = ", and possibly more" if len(rejections) >= MAX_LISTED else ""
        raise CommandError(f"the standby accepts writes, but lacks what is listed above{more}", 1)
    if unfinished:
        raise CommandError("the standby accepts writes, but first delete or rewrite the keys listed above", 1)


def _utc(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] + " UTC"


def _followers(url: str, pid: int) -> dict[Path, Marker]:
    """Return the running followers that the options select. Raise `CommandError` if there is none."""
    try:
        found = everyone = markers.running()
        if url:
            side = markers.side_of_destination(url)
            found = {path: each for path, each in found.items() if each.destination.overlaps(side)}
            if not found and url == os.environ.get("COMITY_URL"):  # It still names comity on the way back.
                found = {path: each for path, each in everyone.items() if each.source.overlaps(side)}
    except (ValueError, OSError) as error:
        raise CommandError(str(error), 2) from None
    if found := {path: each for path, each in found.items() if pid in (0, each.pid)}:
        return found
    if everyone:
        raise CommandError(f"no such import is running; running imports: {_listed(everyone)}", 2)
    raise CommandError(
        "no `comity import --follow` is running as this user on this machine. "
        "If one ended before its cutover, start it again. "
        "To promote a standby without its import, run `comity promote --force`",
        2,
    )


def _listed(followers: dict[Path, Marker]) -> str:
    return ", ".join(
        f"{each.source.url} into {each.destination.url} (--pid {each.pid})" for each in followers.values()
    )


def _connect(path: Path, request: dict[str, Any] | None) -> ControlClient:
    try:
        return ControlClient(markers.socket_of(path), request)
    except OSError as error:
        raise CommandError(f"the import is starting or ending ({error.strerror}); try again", 1) from None


def _print_status(path: Path, marker: Marker, as_json: bool) -> None:
    with closing(_connect(path, None)) as client:
        if (message := next(client.messages(), None)) is None:
            raise CommandError("the import has just ended", 1)
    status, source, destination = Status(*message["status"]), marker.source.url, marker.destination.url
    if as_json:
        typer.echo(json.dumps({"source": source, "destination": destination, **status._asdict()}))
    else:
        typer.echo(f"{source} into {destination}: {status.describe()}")


def _lift(url: str, master: str, as_json: bool) -> None:
    import redis

    from comity.ops.follow import choice, redis_block
    from comity.ops.transfer.servers import SourceServers, reachable_options
    from comity.security.redaction import redact_url

    try:
        with closing(SourceServers(reachable_options(url), master)) as servers:
            was_blocked = choice.lift(servers)
            unsaved = redis_block.save(servers) if was_blocked and not servers.is_comity else {}
    except (redis.RedisError, OSError, ValueError) as error:
        raise CommandError(str(error), 2 if isinstance(error, ValueError) else 1) from None
    text = (
        f"lifted the write block on {redact_url(url)}"
        if was_blocked
        else f"{redact_url(url)} has no write block"
    )
    typer.echo(json.dumps({"lifted": was_blocked}) if as_json else text)
    for node, reason in unsaved.items():
        if reason != redis_block.NO_FILE:
            advice = "if the cutover saved its block there, remove min-replicas-to-write from it"
            typer.echo(f"cannot rewrite the configuration file of {node} ({reason}); {advice}", err=True)


def _finish(command: str, followers: dict[Path, Marker], request: dict[str, Any], as_json: bool) -> None:
    if len(followers) > 1:
        raise CommandError(f"choose an import with --url or --pid: {_listed(followers)}", 2)
    ((path, marker),) = followers.items()
    blocks = command == "cutover" and not request["are_writers_stopped"]
    with closing(_connect(path, request)) as client:
        last = _wait(client, gives_up=command == "cutover", blocks=blocks)
    if "result" not in last:
        may_block = bool(marker.lift_command)
        fail(command, _explain_failure(last, marker, blocks or (command == "promote" and may_block)), 1)
    result = last["result"] | ({"primary_blocked": last["is_blocked"]} if command == "promote" else {})
    if as_json:
        typer.echo(json.dumps(result))
    else:
        _print_result(result, marker, command, blocks)
    for line in result["problems"]:
        typer.echo(line, err=True)
    if not result["complete"]:
        fail(
            command,
            "the import has ended without copying all data; its output lists what is missing",
            1,
        )


def _wait(client: ControlClient, *, gives_up: bool, blocks: bool) -> dict[str, Any]:
    """Show the progress, and return the follower's last message. A signal withdraws the request."""
    last: dict[str, Any] = {}
    shown_stage, line_at_s, healthy_s = "", 0.0, time.monotonic()

    def restore_handlers() -> None:
        for each, handler in handlers.items():
            signal.signal(each, handler)

    def withdraw(*_: object) -> None:
        restore_handlers()  # A second signal ends the command, even if the follower does not answer.
        client.withdraw()

    handlers = {each: signal.signal(each, withdraw) for each in (signal.SIGINT, signal.SIGTERM)}
    try:
        for last in client.messages():
            status, now_s, stage = Status(*last["status"]), time.monotonic(), last["stage"]
            healthy_s = healthy_s if status.problem else now_s
            if gives_up and now_s > healthy_s + PROBLEM_TIMEOUT_S:
                client.withdraw()
            if len(last) == 2 and (stage != shown_stage or now_s >= line_at_s):
                shown_stage, line_at_s = stage, now_s + LINE_EVERY_S
                doing = (
                    "waiting to catch up"
                    if stage == "waiting"
                    else "blocking and draining"
                    if blocks
                    else "draining"
                )
                typer.echo(f"{doing} ({status.describe()})", err=True)
    except OSError:
        pass  # The caller sees that the last message has no outcome.
    finally:
        restore_handlers()
    return last


def _explain_failure(last: dict[str, Any], marker: Marker, blocks: bool) -> str:
    """Say why a request failed, what state the source is in, and what to do."""
    is_known = "error" in last or "withdrawn" in last
    problem = Status(*last["status"]).problem if last else ""
    lines = [
        last.get("error") or (f"gave up: {problem or 'interrupted'}" if is_known else "the import has died")
    ]
    if blocks and is_known and last["stage"] == "waiting":
        lines.append("This attempt has not blocked the source's writes.")
    elif blocks:
        lines.append(
            f"The source's writes {'are' if last.get('is_blocked') and is_known else 'may be'} blocked. "
            f"To let its writers continue, run: {marker.lift_command}"
        )
    lines.append("Do not move the writers: the destination may lack their latest writes.")
    if last.get("is_refused"):
        lines.append("Stop the writers, and then run `comity cutover --writers-stopped`.")
    elif is_known and not last.get("has_ended"):
        lines.append("The import keeps running, so you can try again.")
    else:
        lines.append("Start the import again, and then repeat this command.")
    return "\n".join(lines)


def _print_result(result: dict[str, Any], marker: Marker, command: str, blocks: bool) -> None:
    destination, keys = marker.destination.url, pluralize(result["keys"], "key")
    if command == "promote":
        verb = "has every write that was acknowledged" if result["complete"] else "may lack writes from"
        typer.echo(f"promoted {destination}, with {keys}; it {verb} before {_utc(result['as_of_ms'])}")
        typer.echo(
            "The old primary rejects writes."
            if result["primary_blocked"]
            else "The old primary could not be blocked, so keep clients away from it."
        )
        return
    outcome = "everything arrived" if result["complete"] else "the import is incomplete"
    typer.echo(f"{outcome}: {destination} has {keys}; the cutover took {result['pause_s']:.2f} s")
    for line in left_behind_lines(result.get("left_behind", ())):
        typer.echo(line)
    if result["complete"]:
        typer.echo(f"Point the writers at {destination} now.")
    # A new standby takes over a blocked cluster, which thus never accepts a stray write.
    must_lift = blocks and not (marker.is_standby and result["complete"])
    if must_lift:
        typer.echo(
            f"The source rejects writes. To lift the block once no client uses it:\n  {marker.lift_command}"
        )
    if result["complete"] and marker.way_back:
        typer.echo(f"{'Then, to' if must_lift else 'To'} keep a way back:\n  {marker.way_back}")
