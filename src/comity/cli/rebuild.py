"""`comity rebuild`. Each step follows from how the cluster stands, so it goes on after an interruption."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, NoReturn

import redis
import typer

from comity.cli.options import Url
from comity.ops import admin_http
from comity.ops.keyspace_status import known_at
from comity.ops.local.data_dir import addresses_at, places_in, url_of
from comity.ops.login import current
from comity.ops.node_status import NobodyAnswers, Seen, survey
from comity.ops.rebuild.cluster_state import STEP, Standing, leader_among
from comity.ops.redis_connection import ask, fail, nodes_at
from comity.server import pki_dir
from comity.server.datadir import first_addresses, identity_of, user_of
from comity.server.errors import StartError
from comity.server.replacement import ASIDE, NAME, Replacement, successor_in

ELECTION_S = 3.0
LOOK_S = 0.25
QUIET_S = 3.0
"""What is waited for is told once it has taken so long."""


def rebuild(
    node: Annotated[int, typer.Argument(min=1, help="Node ID, as in the node's configuration.")],
    data: Annotated[Path, typer.Option(help="Data directory of the node, or of `comity up`.")] = Path(
        "comity-data"
    ),
    url: Url = "",
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Rebuild even if the node is healthy or all cluster addresses have changed."
        ),
    ] = False,
    seconds: Annotated[int, typer.Option(min=0, help="Seconds to wait for the node to catch up.")] = 3600,
) -> None:
    """Rebuild a node with lost or corrupt data from the other replicas.

    Run this on the node's machine. The node keeps its configuration and addresses and gets a new node ID.
    Its damaged files are kept. The command changes nothing if a keyspace would lose its quorum. If it is
    interrupted, run it again.

    \b
    Example:
        comity rebuild 3 --data /var/lib/comity
    """
    local = bool(places_in(data))
    directory = data / f"node-{node}" if local else data
    try:
        successor = successor_in(directory)
        _check_directory(directory, node, successor, local)
        addresses = first_addresses(str(directory))
        if own := url_of(data):
            # A COMITY_URL may be that of another cluster; it counts where it is about this one.
            url, addresses = url if url and set(nodes_at(url)) & set(nodes_at(own)) else own, []
        ports = addresses_at(own, node) if own else {}
        standing = _first_standing(url or ",".join(addresses))
        url = current().url(",".join(each.redis for each in standing.answering.values()))
        line = standing.in_place(node)
        if not line:
            _refuse(
                f"node {node} is not a member; see `comity member list`, or add it with `comity member add`"
            )
        under_way = len(line) > 1 or (standing.works(line[0]) and not force)
        if successor is None or successor.node != line[-1] or not under_way:
            _check_cluster(standing, line, addresses, force)
            where = {port: (ports or standing.leader.addresses[line[-1]])[port] for port in ("peer", "redis")}
            successor = _appoint(standing, node, where, directory, data / "secrets")
        if not successor.begun and (process := user_of(str(directory))):
            _stop_predecessor(directory, process)
    except (StartError, OSError) as error:
        fail("rebuild", str(error), 1)
    except ValueError as error:
        fail("rebuild", str(error), 2)
    _see_through(url, successor, seconds)
    typer.echo(f"rebuilt: node {successor.node} has replaced node {node}")
    for aside in sorted(directory.glob(f"{ASIDE}*")):
        typer.echo(f"the damaged files are in {aside}; remove them when you no longer need them")


def _refuse(reason: str, code: int = 1) -> NoReturn:
    fail("rebuild", f"{reason}. Nothing was changed", code)


def _check_directory(directory: Path, place: int, successor: Replacement | None, local: bool) -> None:
    if local and not directory.exists():
        if place > STEP:
            _refuse(
                f"{directory} does not exist; for a rebuilt node, pass its original ID, {place % STEP}", 2
            )
        return
    if not directory.is_dir():
        _refuse(
            f"directory {directory} does not exist; pass the node's --data, or create the directory if "
            "it was lost",
            2,
        )
    if not os.access(directory, os.W_OK):
        _refuse(f"{directory} cannot be written; repair the disk, or run this as the node's user")
    names = set(os.listdir(directory)) - {"lock", "lost+found"}
    if names and not names & {"identity.json", "wal", "state", NAME}:
        _refuse(f"{directory} is not a comity data directory; pass the node's --data", 2)
    if successor is not None and successor.place != place:
        _refuse(f"the node in {directory} is configured as node {successor.place}, not {place}", 2)
    owner = identity_of(str(directory)).get("node")
    if isinstance(owner, int) and (owner - place) % STEP:
        _refuse(f"{directory} belongs to node {owner}, not to node {place}", 2)


def _check_cluster(standing: Standing, line: list[int], addresses: list[str], force: bool) -> None:
    if objections := list(dict.fromkeys(standing.objections(line))):
        _refuse(
            f"the cluster still needs node {line[0]}: {'; '.join(objections[:5])}. Start the nodes that "
            "are down. If a keyspace has permanently lost its replicas, drop it and restore it from a "
            "backup"
        )
    if force:
        return
    if addresses and not {each["redis"] for each in standing.leader.addresses.values()} & set(addresses):
        _refuse(
            f"this directory belongs to a cluster created at {', '.join(addresses)}, but the contacted "
            "cluster has no node there; correct --url, or pass --force if all addresses have changed"
        )
    if standing.works(line[0]):
        _refuse(f"node {line[0]} is healthy; pass --force to rebuild it anyway")


def _standing(url: str) -> Standing | str:
    """Or why it is not known."""
    try:
        seen = survey(url)
        leader = leader_among(seen, "default")
        if leader is None:
            return "the reachable nodes have no leader"
        if {each.node for each in seen} != leader.addresses.keys():
            seen = survey(current().url(leader.redis))
        return Standing(leader, {each.node: each for each in seen if each.status}, known_at(leader.redis))
    except (NobodyAnswers, redis.RedisError, OSError) as error:
        return str(error)


def _first_standing(url: str) -> Standing:
    deadline_s = time.monotonic() + ELECTION_S
    while isinstance(standing := _standing(url), str):
        if time.monotonic() > deadline_s:
            _refuse(
                f"{standing}. A rebuild needs a majority of the members: start them, or see `comity "
                "recover` if they are permanently lost"
            )
        time.sleep(LOOK_S)
    return standing


def _appoint(
    standing: Standing, place: int, where: dict[str, str], directory: Path, secrets: Path
) -> Replacement:
    """Make a learner of a new number at the node's addresses, and leave word of that in its directory."""
    leader, line = standing.leader, standing.in_place(place)
    node = line[-1] + STEP
    while node in leader.addresses:
        node += STEP
    invitation = ""
    if current().secure or current().password:
        invitation = ask("rebuild", current().url(leader.redis), "COMITY.TOKEN", "INVITE", str(node))
    # `comity up` may have taken other ports while the node was away.
    moved = [each for each in line if leader.addresses[each]["peer"] != where["peer"]]
    for each in (*moved, node):
        if trouble := _order(leader, {"action": "add", "node": each, **where}):
            fail("rebuild", f"could not add node {each} at {where['peer']}: {trouble}", 1)
    typer.echo(f"node {node} replaces node {line[0]} at {where['redis']}")
    for warning in standing.warnings():
        typer.echo(warning)
    if current().secure:
        _certify(secrets, node, where["redis"].rpartition(":")[0])
    members = {each: at for each, at in leader.addresses.items() if each not in line} | {node: where}
    text = ",".join(f"{each}={at['peer']}/{at['redis']}" for each, at in members.items())
    successor = Replacement(place=place, node=node, replaces=line[-1], members=text, invitation=invitation)
    directory.mkdir(0o750, exist_ok=True)
    successor.write(directory)
    return successor


def _certify(secrets: Path, node: int, host: str) -> None:
    """A certificate names its node. Only `comity up` keeps the authority beside the data."""
    if (secrets / pki_dir.AUTHORITY_KEY).exists():
        pki_dir.PkiDirectory(secrets).issue_node(node, [host, "localhost", "127.0.0.1"])
    else:
        typer.echo(
            f"the node needs a certificate: run `comity certs issue {node}={host}` on the machine with "
            f"the CA, then copy the files of node-{node} into this node's --secrets directory"
        )


def _stop_predecessor(directory: Path, process: int) -> None:
    """The process in the directory may be the successor already, which has begun then."""
    time.sleep(LOOK_S)
    successor = successor_in(directory)
    if successor is not None and not successor.begun and user_of(str(directory)) == process:
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
        typer.echo(f"stopped process {process}, which ran with the old node ID")


def _order(leader: Seen, body: dict[str, Any]) -> str:
    """Why it was not done, "" where it was."""
    found = admin_http.ask(leader.admin, "/status") if leader.admin else None
    if found is None or found["node"] != leader.node:
        return f"cannot reach the admin port of the leader, node {leader.node}; check its --admin"
    status, answer = admin_http.order(leader.admin, "/members", body)
    return "" if status == 200 else str(answer.get("error", answer))


def _see_through(url: str, successor: Replacement, seconds: int) -> None:
    began_s = told_s = time.monotonic()
    told = ""
    while waiting := _step(url, successor):
        now_s = time.monotonic()
        if now_s - began_s >= seconds:
            fail(
                "rebuild",
                f"not finished after {seconds} s: {waiting}. Run the same command again to resume",
                1,
            )
        if waiting != told and now_s - told_s > QUIET_S:
            told, told_s = waiting, now_s
            typer.echo(f"waiting: {waiting}")
        time.sleep(LOOK_S)


def _step(url: str, successor: Replacement) -> str:
    """Do what comes next; what is waited for, "" in the end."""
    standing, place, node = _standing(url), successor.place, successor.node
    if isinstance(standing, str):
        return standing
    if node not in standing.answering or node not in standing.leader.addresses:
        return f"node {node} is unreachable; start it unless a supervisor restarts it"
    for log in standing.logs():
        step = standing.next_order(log, place, node)
        if not isinstance(step, str):
            return _order(step[0], {**step[1], "keyspace": log}) or f"the members of {log!r} are changing"
        if step:
            return step
    for name, homes in standing.homes(place, node):
        words = ["ALTER", name, "NODES", ",".join(map(str, homes))]
        _, answer = admin_http.order(standing.leader.admin, "/keyspaces", {"words": words})
        return str(answer.get("error", f"keyspace {name!r} is moving to new nodes"))
    if names := standing.unfinished():
        return f"keyspaces are being copied: {', '.join(names[:5])}"
    status = standing.answering[node].status
    assert status is not None
    return "" if status["ready"] else f"node {node}: {status['health']}"
