"""`comity backup`: start and stop a continuous back-up, see how it does, and verify that it can be
restored."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from comity.backup.archive import spans
from comity.backup.errors import BackupError, DamageError, when
from comity.backup.node_client import Ports
from comity.backup.service import Plan, Service
from comity.backup.spool import Spool
from comity.cli.backup_options import At, Key, Place, archive_at, bar, chosen, record_of, scratch, told
from comity.cli.detached import detach
from comity.cli.options import AsJson, Url, seconds_of
from comity.node.runtime.alert_rules import BACKUP_S
from comity.node.runtime.backup_messages import OF, RUN, Progress
from comity.node.runtime.dynamic_config import SettingError, memory
from comity.ops.redis_connection import ask, connect, fail, nodes_at

FIRST_S = 20.0
"""So long `start` waits for the first moment, and `stop` for the last."""
ALIVE_MS = 5000
HEARD_S = 1.5
"""By then the process has heard that it is to end; if the cluster went first, it would wait for that."""

app = typer.Typer(add_completion=False)


def _seconds(option: str, text: str) -> int:
    if not (found := seconds_of(text)):
        raise BackupError(f"{option} {text!r} must be a number above 0 with s, m, h or d, such as 6h")
    return found


def _bytes(option: str, text: str) -> int:
    try:
        if found := int(memory(text)):
            return found
    except SettingError:
        pass
    raise BackupError(f"{option} {text!r} must be a size above 0, such as 8mb or 2gb")


def _say(text: str) -> None:
    typer.echo(f"{when(time.time_ns() // 1_000_000)} {text}", err=True)


def _progress(command: str, url: str) -> Progress | None:
    found: Progress | None = msgspec.json.decode(ask(command, url, "COMITY.BACKUP"), type=Progress | None)
    return found


@app.command(
    "start",
    help="Start a continuous backup in the background.\n\n\b\nExample:\n    comity backup start "
    "file:///var/backups/comity --encryption-key file:backup.key",
)
@app.command(
    "run",
    help="Run a continuous backup in the foreground, for systemd or a container.\n\n\b\nExample:\n    "
    "comity backup run s3://bucket/comity --encryption-key file:backup.key",
)
def start(
    context: typer.Context,
    place: Place,
    url: Url = "",
    encryption_key: Key = "",
    keep: Annotated[str, typer.Option(help="Retention period for point-in-time recovery.")] = "7d",
    snapshot_every: Annotated[str, typer.Option(help="Interval between full snapshots.")] = "6h",
    verify_every: Annotated[str, typer.Option(help="Interval between test restores, or 'never'.")] = "1d",
    rate: Annotated[str, typer.Option(help="Snapshot transfer limit, in bytes per second.")] = "8mb",
    spool: Annotated[
        Path | None,
        typer.Option(
            help="Directory for segments awaiting upload, and for the process log.",
            show_default="~/.local/state/comity",
        ),
    ] = None,
    spool_bytes: Annotated[str, typer.Option(help="Maximum size of the spool.")] = "8gb",
) -> None:
    """Both are one: `start` has another process do `run`."""
    command = f"backup {context.info_name}"
    with told(command):
        verify_s = 0 if verify_every == "never" else _seconds("--verify-every", verify_every)
        plan = Plan(
            _seconds("--keep", keep),
            _seconds("--snapshot-every", snapshot_every),
            verify_s,
            _bytes("--rate", rate),
        )
        most_bytes, archive = _bytes("--spool-bytes", spool_bytes), archive_at(place, encryption_key)
        before = _progress(command, url)
        if before is not None and before.target not in ("", archive.url):
            raise BackupError(
                f"the cluster already has a backup to {before.target}; run `comity backup stop` first"
            )
        cluster = ask(command, url, "CONFIG", "GET", OF)[1] or secrets.token_hex(16)
        ask(command, url, "CONFIG", "SET", OF, cluster)
        archive.claim(cluster)
        spool = spool or Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "comity")
        own = spool / f"backup-{blake2b(f'{cluster} {archive.url}'.encode(), digest_size=6).hexdigest()}"
        if context.info_name == "start":
            given = {
                name: value
                for name, value in context.params.items()
                if value and name not in ("place", "url")
            }
            words = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
            # A password is not for the list of processes.
            raise typer.Exit(
                detach(["backup", "run", archive.url, *words], own.with_suffix(".log"), {"COMITY_URL": url})
            )
        waiting = Spool(archive, own, most_bytes)
        run = f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}_{secrets.token_hex(4)}"
        ask(command, url, "CONFIG", "SET", RUN, run)
        if not encryption_key:
            _say(
                "the backup is not encrypted and exposes all data, users and cluster keys; see "
                "--encryption-key"
            )
        verifying = partial(_verified, archive.url, encryption_key, own)
        _serve(Service(Ports(_connection), nodes_at(url), run, waiting, plan, verifying, _say))


def _connection(address: str) -> Any:
    connection = connect(address, 2.0).connection_pool.make_connection()
    connection.connect()
    return connection


def _verified(place: str, key: str, within: Path) -> str:
    """In a process of its own, which gives way to others."""
    words = [
        "nice",
        sys.executable,
        "-m",
        "comity",
        "backup",
        "verify",
        place,
        "--needed",
        "--encryption-key",
        key,
    ]
    try:
        done = subprocess.run(
            words, env={**os.environ, "TMPDIR": str(within)}, capture_output=True, text=True, check=False
        )
    except OSError as error:
        return f"could not run the verification: {error}"
    return (
        (done.stderr.strip().rpartition("\n")[2] or "the verification was killed") if done.returncode else ""
    )


def _serve(service: Service) -> None:
    began_s, ready, said = time.monotonic(), False, ""

    def each_time(progress: Progress) -> None:
        nonlocal ready, said
        trouble = progress.trouble if progress.age_ms > ALIVE_MS else ""
        if not ready and (progress.age_ms <= ALIVE_MS or time.monotonic() > began_s + FIRST_S):
            ready = True
            service.taker.greet()
            state = (
                f"nothing can be restored yet: {trouble}"
                if progress.age_ms > ALIVE_MS
                else f"recovery points start at {when(progress.newest_ms)} UTC"
            )
            typer.echo(f"ready: process {os.getpid()} is backing up to {progress.target}; {state}")
        if ready and trouble[:40] != said[:40]:
            _say(trouble or "the backup is up to date")
            said = trouble

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: setattr(service, "stopping", True))
    service.run(each_time)
    _say("stopped" if service.stopping else "stopped: the backup was stopped or replaced through the cluster")


@app.command()
def stop(url: Url = "") -> None:
    """Stop the backup after it has copied all writes made so far.

    Existing backup data stays at the target.

    \b
    Example:
        comity backup stop
    """
    began_s, progress = time.monotonic(), _progress("backup stop", url)
    if progress is None:
        fail("backup stop", "no backup is running", 2)
    while (
        not (whole := progress.age_ms / 1000 + 1 < time.monotonic() - began_s)
        and progress.age_ms < 1000 * FIRST_S
    ):
        time.sleep(0.1)
        progress = _progress("backup stop", url) or Progress()
    ask("backup stop", url, "CONFIG", "SET", RUN, "")
    time.sleep(HEARD_S)
    newest = (
        f"the latest recovery point is {when(progress.newest_ms)} UTC"
        if progress.newest_ms
        else "the backup has no recovery point"
    )
    typer.echo(
        f"stopped; {newest}" + ("" if whole else f", and later writes are missing: {progress.trouble}")
    )


@app.command()
def status(place: Place = "", url: Url = "", encryption_key: Key = "", as_json: AsJson = False) -> None:
    """Show the state of the backup and its latest recovery point.

    With a URL, list the recovery points at that target; this needs no cluster. Exits with status 1 if
    there is no recovery point, or if the running backup is stale or failed verification.

    \b
    Example:
        comity backup status
        comity backup status file:///var/backups/comity --encryption-key file:backup.key
    """
    if place:
        _status_at(place, encryption_key, as_json)
        return
    progress = _progress("backup status", url)
    if as_json:
        typer.echo(json.dumps({"started": progress is not None, **(msgspec.to_builtins(progress) or {})}))
    elif progress is None:
        typer.echo("no backup is running; start one with `comity backup start URL`")
    else:
        newest = f"{when(progress.newest_ms)} UTC, {progress.age_ms / 1000:.1f} s old"
        verified = f"{when(progress.verified_ms)} UTC" if progress.verified_ms else "not yet by this process"
        rows = {
            "target": progress.target,
            "process": progress.process,
            "latest": newest if progress.newest_ms else "no complete recovery point",
            "spooled": f"{progress.waiting_bytes:,} bytes",
            "verified": f"FAILED: {progress.refuted}" if progress.refuted else verified,
            "problem": progress.trouble,
            "warning": progress.warning,
        }
        typer.echo("\n".join(f"{name:9} {text}" for name, text in rows.items() if text))
    well = progress and progress.newest_ms and progress.age_ms < 1000 * BACKUP_S and not progress.refuted
    raise typer.Exit(0 if well else 1)


def _status_at(place: str, key: str, as_json: bool) -> None:
    with told("backup status"):
        listing = archive_at(place, key).listing()
    found, size = spans(listing), sum(listing.values())
    if as_json:
        typer.echo(json.dumps({"packs": len(listing), "bytes": size, "spans_ms": found}))
    else:
        typer.echo(
            f"{len(listing):,} segments, {size:,} bytes" + ("" if found else "; no complete recovery point")
        )
        for first_ms, last_ms in found:
            typer.echo(f"recovery points from {when(first_ms)} to {when(last_ms)} UTC")
    raise typer.Exit(0 if found else 1)


@app.command()
def verify(
    place: Place = "",
    url: Url = "",
    encryption_key: Key = "",
    at: At = "",
    everything: Annotated[
        bool,
        typer.Option(
            "--all/--needed", help="Check every segment, or only those that the recovery point needs."
        ),
    ] = True,
    as_json: AsJson = False,
) -> None:
    """Test the backup by restoring it into a temporary cluster in TMPDIR.

    Without a URL, verify the cluster's current backup. Exits with status 1 if verification fails.

    \b
    Example:
        comity backup verify file:///var/backups/comity --encryption-key file:backup.key
    """
    from comity.backup.bootstrap import found
    from comity.backup.replay import replay
    from comity.backup.salvage import opened, salvage
    from comity.backup.verify import difference
    from comity.server.config import ServerConfig

    place = place or (_progress("backup verify", url) or Progress()).target
    if not place:
        fail("backup verify", "the cluster has no running backup; pass the backup URL", 2)
    room = partial(scratch, None, sealed=bool(encryption_key))
    with told("backup verify"), room() as (path, engine), room() as (_, other):
        archive = archive_at(place, encryption_key)
        listing = archive.listing()
        name = chosen(listing, at)
        with bar("replaying") as advance:
            image = replay(archive, listing, name, engine, advance)
        if everything:
            with bar("checking") as advance:
                archive.check(list(listing), advance)
        settings = ServerConfig(data=str(path / "node-1"), encryption_key=encryption_key)
        with bar("restoring") as advance:
            keys = found(image, settings, record_of(["verification"]), advance)
        with opened(settings) as host:
            if wrong := difference(image, salvage([host], other)[0]):
                raise DamageError(f"the test restore does not match {archive.url}/{name}: {wrong}")
    if as_json:
        typer.echo(json.dumps({"at_ms": name.at_ms, "keys": keys, "samples": image.samples}))
    else:
        typer.echo(
            f"verified {when(name.at_ms)} UTC: {sum(keys.values()):,} keys match in a test restore"
            + (f", {image.samples:,} samples of live replicas match" if image.samples else "")
            + (f", all {len(listing):,} segments are intact" if everything else "")
            + (
                f"; NOT backed up (stored in external backends): {', '.join(image.foreign)}"
                if image.foreign
                else ""
            )
        )
