"""`comity deploy undo`: run `comity restore --before` on the backup's host, which has the target and the key.

One run of that command makes the preview and waits for the answer, so it replaces only the later writes that
the operator has seen. The cluster cannot tell a finished undo from one that has not begun, so each finished
one leaves a file in `FINISHED_FOLDER`.
"""

import hashlib
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

from comity.keyspaces.catalogue import DestructiveEvent
from comity.keyspaces.destructive_events import find_number
from comity.ops.backup_control import cluster_id
from comity.ops.deploy import agent
from comity.ops.deploy.cluster import TOKEN_LIFETIME_S
from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.host import Host, HostError, HostUnreachableError
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.errors import CommandError
from comity.ops.login import Login
from comity.ops.restore.events import recorded_events
from comity.server.pki_dir import ADMIN
from comity.system.files import make_directory, replace_file

QUESTION_END = b"[y/N]:"
INCOMPLETE = "the restore is incomplete"
"""How `comity restore --partial` fails once it has restored all that it can."""
FINISHED_FOLDER = "undone"


def plan_undo(deployment: Deployment, number: int | None, options: Sequence[str]) -> Plan:
    """Plan to undo an event, by default the latest. `options` are passed on to `comity restore`."""
    cluster, cleanup, members = deployment.cluster, deployment.cleanup, deployment.members()
    nodes = [each for each in members if not each.is_gateway]
    event = choose_event(recorded_events(cluster.url), number)
    record = _record_of(deployment, event, options)
    if record.exists():
        advice = f"to undo it once more, which replaces all writes since, delete {record}"
        if INCOMPLETE in record.read_text():
            refuse(f"event {event.number} has been undone already, but only in part; {advice}")
        return Plan(f"event {event.number} has been undone already, so nothing was changed; {advice}")
    host = _backup_host(deployment)
    down = {each.node for each in cluster.statuses() if not each.status}
    down |= {each.id for each in members if each.is_gateway}
    # The backup's own user cannot write.
    token, token_number = cluster.execute("COMITY.TOKEN", "ISSUE", ADMIN, str(TOKEN_LIFETIME_S))
    cleanup.callback(_revoke, deployment, str(token_number))
    login = Login(secure=True, user=ADMIN, password=token)
    deployment.report(f"reading the backup on {host}")
    arguments = [f"--before={event.number}", *options]
    url = login.url(",".join(each.redis for each in nodes))
    cleanup.enter_context(suppress(HostError))  # A command that gets no answer fails.
    running = cleanup.enter_context(ExitStack())
    keyboard, screen = running.enter_context(agent.session(host, "undo", arguments, COMITY_URL=url))
    preview, is_asking = _read_preview(screen)
    if not is_asking:
        _finish(running, preview)
        refuse(f"comity restore ended without a question on {host}:\n{preview}")
    deployment.report(preview)

    def apply() -> None:
        keyboard.write(b"y\n")
        output = screen.read().decode(errors="replace").strip()
        if "--partial" in options and INCOMPLETE in output:
            _save(record, INCOMPLETE)
        _finish(running, output)
        _save(record, "finished")
        deployment.report("\n".join(f"  {line}" for line in output.splitlines()))

    plan = Plan(f"event {event.number} is undone")
    plan.losses.append(f"the data above returns to its state before event {event.number}")
    plan.add(f"undo event {event.number} from the backup on {host}", apply)
    plan.add("test the cluster", lambda: cluster.verify(down))
    return plan


def choose_event(events: Sequence[DestructiveEvent], number: int | None) -> DestructiveEvent:
    """Return the event with this number, or else the latest. Raises `CommandError`."""
    if not events:
        refuse("no flush, swap or drop is recorded; for any other mistake, see comity deploy restore --at")
    if number is None and events[-1].command == "SWAPDB":
        # Undoing a swap records another, which a repeated command would undo in turn.
        refuse(f"the latest event, {events[-1].number}, is a SWAPDB; name the event by its number", 2)
    if event := events[-1] if number is None else find_number(events, number):
        return event
    raise CommandError(f"there is no event {number}; comity backup events lists them", 2)


def _record_of(deployment: Deployment, event: DestructiveEvent, options: Sequence[str]) -> Path:
    """Return the file for this selection of an event. A restored cluster has the event, but another ID."""
    selection = [each for each in options if each != "--partial"]
    identity = "\n".join([cluster_id(deployment.cluster.execute), event.token, *selection])
    digest = hashlib.sha256(identity.encode()).hexdigest()[:12]
    return deployment.path / FINISHED_FOLDER / f"event-{event.number}-{digest}"


def _save(record: Path, outcome: str) -> None:
    make_directory(record.parent, 0o700)
    replace_file(record, f"{outcome}\n".encode())


def _backup_host(deployment: Deployment) -> Host:
    if not deployment.backup_target():
        refuse(
            f"{deployment.path} has no backup; with one that you run yourself, use comity restore --before"
        )
    host = deployment.backup_host(deployment.nodes())
    if host is None:
        refuse("no node's host that admits a login has the backup; name its host with --backup-host")
    if not deployment.is_ours(deployment.facts(host).backup.authority):
        refuse(f"{host} does not have this cluster's backup; name its host with --backup-host")
    return host


def _read_preview(screen: IO[bytes]) -> tuple[str, bool]:
    """Return the output up to the question, and whether there is one."""
    output = b""
    while chunk := screen.read(1 << 16):
        output += chunk
        before, _, last_line = output.rpartition(b"\n")
        if last_line.rstrip().endswith(QUESTION_END):
            return before.decode(errors="replace"), True
    return output.decode(errors="replace").strip(), False


def _finish(running: ExitStack, output: str) -> None:
    """End the session. If the command has failed, its output is the reason."""
    try:
        running.close()
    except HostUnreachableError:
        raise
    except HostError as error:
        raise CommandError(output or str(error), 1) from None


def _revoke(deployment: Deployment, token_number: str) -> None:
    with suppress(CommandError):  # It also expires.
        deployment.cluster.execute("COMITY.TOKEN", "REVOKE", token_number)
