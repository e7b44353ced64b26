"""`comity upgrade`: show the state of a rolling upgrade, hold or finalize it, or raise an old backend."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import AsJson, Url
from comity.formats.versions import SUPPORTED, is_too_old, stopped_gateway_advice
from comity.observe.status import UpgradeStatus, upgrade_of
from comity.observe.tables import format_table
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_members
from comity.ops.redis_connection import connect, explain_error, url_argument

if TYPE_CHECKING:
    from comity.protocols.engine.contract import Engine

app = typer.Typer(add_completion=False)

ADVICE = {
    "incomplete": "node {waits_for} is unreachable from this machine; `comity status` gives the cause and "
    "the next step",
    "mixed": "upgrade node {waits_for} to support cluster format version {newest}; "
    "rollback is still possible",
    "upgraded": "all nodes support cluster format version {newest}, and rollback is still possible",
    "stranded": "cluster format version {format} is finalized, but node {waits_for} does not support it; "
    "upgrade that node",
    "final": "the cluster uses cluster format version {format}, the newest that its nodes support; "
    "nothing to finalize",
}
"""The advice to print for each upgrade state."""
UPGRADED_WITH_BACKEND = (
    "this process supports cluster format version {newest}, and rollback is still possible; other processes "
    "on its backend are not checked, so replace them all before you run: comity upgrade finalize{url}"
)
BELOW_FLOOR_ADVICE = "finalize before you install this release on a node, or else all nodes must stop for it"
FINALIZE_ADVICE = "to finish, run: comity upgrade finalize{url}"
HOLD_ADVICE = "to keep the rollback possible, run: comity upgrade hold{url}"


@app.command()
def status(url: Url = "", as_json: AsJson = False) -> None:
    """Show each node's version, whether a rollback is possible, and for how long.

    Exits with code 1 if a node is unreachable.

    \b
    Example:
      comity upgrade status
    """
    found = _upgrade_state(_members(url))
    if as_json:
        typer.echo(json.dumps(msgspec.to_builtins(found)))
    else:
        rows = [[cell or "-" for cell in node.values()] for node in found["nodes"]]
        typer.echo("\n".join([*format_table([list(found["nodes"][0]), *rows]), _advice(found, url)]))
    raise typer.Exit(1 if found["state"] == "incomplete" else 0)


@app.command()
def hold(url: Url = "") -> None:
    """Keep an upgrade from being finalized, so that a rollback stays possible.

    At least one node must run the new release. The hold outlasts restarts and rollbacks.

    \b
    Example:
      comity upgrade hold
    """
    _change_hold(url, "HOLD")
    typer.echo(
        "the upgrade is on hold, and so are the fixes that need its format; to end the hold, run: "
        f"comity upgrade resume{url_argument(url)}"
    )


@app.command()
def resume(url: Url = "") -> None:
    """End a hold. The upgrade then finalizes itself after another day of running time.

    \b
    Example:
      comity upgrade resume
    """
    _change_hold(url, "RESUME")
    typer.echo("the upgrade finalizes itself once all members have run the new release for a day from now")


def _change_hold(url: str, verb: str) -> None:
    import redis

    seen = _members(url)
    # A node of the earlier release knows of no upgrade.
    upgraded = [each for each in seen if each.status and each.status.upgrade]
    if not upgraded:
        fail("upgrade", f"nothing was done: {_why_no_hold(_upgrade_state(seen), url)}", 1)
    node = max(upgraded, key=lambda each: each.is_ready)
    try:
        with connect(node.redis) as client:
            client.execute_command("COMITY.FINALIZE", verb)
    except (redis.RedisError, OSError) as error:
        reason = f"node {node.node}: {explain_error(error)}"
        fail("upgrade", f"{reason}; `comity upgrade status` shows whether there is a hold", 1)


def _why_no_hold(found: dict[str, Any], url: str) -> str:
    if found["state"] != "final":
        return f"no node knows of an upgrade that finalizes itself; {_advice(found, url)}"
    if found["newest"] < SUPPORTED.newest:
        return "no node runs the new release yet; upgrade one node, and then repeat this command"
    return f"no upgrade is in progress; {_advice(found, url)}"


@app.command()
def finalize(url: Url = "") -> None:
    """Switch the cluster to the newest cluster format version now. After this, nodes cannot be downgraded.

    Fails with exit code 1 during a hold, and unless every member is running and supports that version. It
    does not wait for a backup or standby.

    \b
    Example:
      comity upgrade finalize
    """
    found = _upgrade_state(_members(url))
    if found["upgrade"] and found["upgrade"].is_held:
        fail("upgrade", f"nothing was done: {_advice(found, url)}", 1)
    if found["waits_for"]:
        # The time that is left is no obstacle to this command.
        fail("upgrade", f"nothing was done: {_advice(found | {'upgrade': None}, url)}", 1)
    if found["state"] == "final":
        typer.echo(_advice(found, url))
    else:
        typer.echo(f"finalized: cluster format version {execute_or_exit('upgrade', url, 'COMITY.FINALIZE')}")


@app.command()
def backend(
    url: Annotated[str, typer.Argument(envvar="COMITY_BACKEND", help="The URL of `comity serve --backend`.")],
    cluster: Annotated[str, typer.Option(envvar="COMITY_CLUSTER", help="Its --cluster.")] = "comity",
    yes: Annotated[
        bool, typer.Option("--yes", help="Confirm that no process runs, where that cannot be checked.")
    ] = False,
) -> None:
    """Raise a backend whose format is too old for a rolling upgrade. This cannot be undone.

    Stop its processes, and back it up first. Fails with exit code 1 while a process answers. A cluster raises
    the backends of its keyspaces itself.

    \b
    Example:
      comity upgrade backend postgresql://db/app
    """
    from comity.protocols.engine.contract import EngineError
    from comity.server import external
    from comity.server.backend_url import public_url

    try:
        shown = public_url(url)  # This rejects a URL whose password an error could show.
    except ValueError as error:
        fail("upgrade", str(error), 2)
    try:
        with closing(external.connect(url, trusted=True)) as engine:
            typer.echo(_raise_backend(engine, cluster, is_confirmed=yes))
    except EngineError as error:
        fail("upgrade", f"the backend at {shown} has failed: {error}; it is safe to repeat the command", 1)


def _raise_backend(engine: Engine, cluster: str, *, is_confirmed: bool) -> str:
    from comity.keyspaces.backends.datasets import survey
    from comity.keyspaces.backends.descriptions import check_format, raise_format
    from comity.keyspaces.backends.shared import space_name
    from comity.ops.backend_upgrade import describe, find_users

    name = space_name(cluster, 0)
    shared = {each.id: each.shards[0].description for each in survey(engine) if each.is_shared}
    if (stored := shared.get(name)) is None:
        fail(
            "upgrade",
            f"nothing was done: no processes share this backend under the name {cluster!r}; compare "
            "--cluster with the list of `comity keyspace stored`",
            1,
        )
    check_format(stored, SUPPORTED.newest)
    if not is_too_old(stored.format):
        return f"nothing to do: this release's processes can start on format {stored.format}"
    running, doubts = find_users(engine, name, stored)
    if running:
        listed = ", ".join(map(describe, running))
        fail("upgrade", f"nothing was done: the backend is in use by {listed}; stop all its processes", 1)
    if doubts and not is_confirmed:
        typer.echo("\n".join(f"warning: {each}" for each in doubts), err=True)
        if not (sys.stdin and sys.stdin.isatty() and typer.confirm("Have all processes stopped?", err=True)):
            fail("upgrade", "nothing was done; make sure that no process runs, and pass --yes", 1)
    # The first process to start raises the other databases.
    after = raise_format(engine, name, SUPPORTED.newest)
    return f"raised the backend from format {stored.format} to {after.format}; start the new processes"


def _members(url: str) -> list[NodeStatus]:
    try:
        return query_members(url)
    except ValueError as error:
        fail("upgrade", str(error), 2)
    except NoNodeReachableError as error:
        fail("upgrade", str(error), 1)


def _upgrade_state(seen: list[NodeStatus]) -> dict[str, Any]:
    """Return the state of the upgrade, which is one of the keys of `ADVICE`, with details.

    `waits_for` lists the unreachable nodes or, if there are none, the nodes that cannot read the newest
    format.
    """
    nodes = [_node_versions(each) for each in seen]
    memberships = [each.group("default").membership for each in seen]
    learners = sorted({node for each in memberships for node in each.learners})
    written, newest = (max(node[what] or 0 for node in nodes) for what in ("writes", "reads"))
    if waits_for := [node["node"] for node in nodes if node["reads"] is None]:
        state = "incomplete"
    elif waits_for := [node["node"] for node in nodes if node["reads"] < newest]:
        state = "mixed" if written < newest else "stranded"
    else:
        state = "upgraded" if written < newest else "final"
    return {
        "state": state,
        "format": written,
        "newest": newest,
        "waits_for": waits_for,
        "nodes": nodes,
        "learners": learners,
        "disposable": any(each.is_disposable for each in seen),
        "upgrade": upgrade_of(each.status for each in seen if each.status),
    }


def _node_versions(seen: NodeStatus) -> dict[str, Any]:
    """Return a node's release, the format that it `writes` and the newest that it `reads`. All three are None
    if the node is unreachable.
    """
    status = seen.status
    return {
        "node": seen.node,
        "redis": seen.redis,
        "version": status and status.version,
        "writes": status and status.format,
        "reads": status and status.newest_format,
    }


def _advice(found: dict[str, Any], url: str) -> str:
    is_blocked = found["state"] == "incomplete" and found["format"] < found["newest"]
    if is_blocked and set(found["waits_for"]) <= set(found["learners"]):
        return "\n".join(map(stopped_gateway_advice, found["waits_for"]))
    words = found | {"waits_for": ", ".join(map(str, found["waits_for"])), "url": url_argument(url)}
    upgrade: UpgradeStatus | None = found["upgrade"]
    lines = [f"the upgrade is not finalized; {upgrade.describe()}"] if upgrade else []
    if found["state"] == "upgraded" and is_too_old(found["format"]):
        lines.append(BELOW_FLOOR_ADVICE)
    if found["disposable"] and found["state"] == "upgraded":
        return "\n".join([*lines, UPGRADED_WITH_BACKEND.format_map(words)])
    lines.insert(0, ADVICE[found["state"]].format_map(words))
    if upgrade and not upgrade.is_held:
        lines.append(HOLD_ADVICE.format_map(words))
    if found["state"] == "upgraded" and not (upgrade and upgrade.is_held):
        lines.append(FINALIZE_ADVICE.format_map(words))
    return "\n".join(lines)
