"""The steps of `comity rebuild`.

Each step is derived from the cluster's current state, so an interrupted rebuild can be resumed.
"""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import redis

from comity.observe.status import Addresses, decode_status
from comity.ops import admin_http
from comity.ops.errors import CommandError
from comity.ops.keyspace_status import query_keyspaces
from comity.ops.local.data_dir import addresses_at, node_directories, url_of
from comity.ops.login import current
from comity.ops.node_status import NodeStatus, NoNodeReachableError, leader_among, query_members
from comity.ops.own_node import redis_addresses, url_for_node
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP, ClusterState
from comity.ops.redis_connection import LOGIN_REQUIRED, admin_port_login, execute, resolve_url
from comity.parsing.addresses import host_in
from comity.server import pki_dir
from comity.server.config import ServerConfig
from comity.server.disk.datadir import identity_of, initial_redis_addresses, lock_holder
from comity.server.errors import StartError
from comity.server.replacement import DAMAGED_DIR_PREFIX, REPLACEMENT_FILE, Replacement, read_replacement
from comity.system.files import make_durable

ELECTION_TIMEOUT_S = 3.0
"""How long a rebuild waits at its start for the cluster to have a reachable leader."""
POLL_S = 0.25
PROGRESS_INTERVAL_S = 3.0
"""The minimum interval between progress messages."""

Report = Callable[[str], None]


def rebuild_node(
    node: int,
    data: Path,
    url: str,
    *,
    force: bool,
    timeout_s: int,
    report: Report,
    settings: ServerConfig | None = None,
    ask_password: Callable[[], str] | None = None,
) -> None:
    """Replace a node with a new member at the same addresses, and wait until the new member has caught up.

    `report` receives progress messages. `force` allows rebuilding a healthy node, or one whose cluster has
    changed all its addresses. `settings` are the node's, if they are known. `ask_password` returns the
    password of the admin user, if the cluster needs a login and there is none.

    Raise `CommandError` if the rebuild is unsafe, fails or times out.
    """
    local = bool(node_directories(data))
    directory = data / f"node-{node}" if local else data
    try:
        successor = read_replacement(directory)
        _check_directory(directory, node, successor, local)
        addresses = initial_redis_addresses(str(directory))
        if own := url_of(data):
            # COMITY_URL may point to another cluster, so use the URL only if it names a node of this one.
            url, addresses = url if url and set(resolve_url(url)) & set(resolve_url(own)) else own, []
        else:
            known = [*(redis_addresses(settings) if settings else ()), *addresses]
            url = url_for_node(url, list(dict.fromkeys(known)), settings)
        ports = addresses_at(own, node) if own else {}
        state = _wait_for_cluster_state(_with_password(url, ask_password) if ask_password else url)
        url = current().url(",".join(each.redis for each in state.responding.values()))
        lineage = state.lineage(node)
        if not lineage:
            _reject(
                f"node {node} is not a member; see `comity member list`, or add it with `comity member add`"
            )
        in_progress = len(lineage) > 1 or (state.is_healthy(lineage[0]) and not force)
        if successor is None or successor.node != lineage[-1] or not in_progress:
            _check_cluster(state, lineage, addresses, force)
            old = state.leader.addresses[lineage[-1]]
            where = {
                "peer": ports["peer"] if ports else old.peer,
                "redis": ports["redis"] if ports else old.redis,
            }
            successor = _add_replacement(state, node, where, directory, data / "secrets", report)
        if not successor.begun and (process := lock_holder(str(directory))):
            _stop_predecessor(directory, process, report)
    except (StartError, OSError) as error:
        raise CommandError(str(error), 1) from None
    except ValueError as error:
        raise CommandError(str(error), 2) from None
    _run_to_completion(url, successor, timeout_s, report)
    report(f"rebuilt: node {successor.node} has replaced node {node}")
    for aside in sorted(directory.glob(f"{DAMAGED_DIR_PREFIX}*")):
        report(f"the damaged files are in {aside}; remove them when you no longer need them")


def _reject(reason: str, code: int = 1) -> NoReturn:
    raise CommandError(f"{reason}. Nothing was changed", code)


def _check_directory(directory: Path, place: int, successor: Replacement | None, local: bool) -> None:
    """Raise `CommandError` unless `directory` can be rebuilt as the node with the configured ID `place`.
    `local` is True for a cluster of `comity up`.
    """
    if local and not directory.exists():
        if place > REBUILD_ID_STEP:
            _reject(
                f"{directory} does not exist; for a rebuilt node, pass its original ID, "
                f"{place % REBUILD_ID_STEP}",
                2,
            )
        return
    if not directory.is_dir():
        _reject(
            f"directory {directory} does not exist; pass the node's --data, or create the directory if "
            "it was lost",
            2,
        )
    if not os.access(directory, os.W_OK):
        _reject(f"{directory} cannot be written; repair the disk, or run this as the node's user")
    names = set(os.listdir(directory)) - {"lock", "lost+found"}
    if names and not names & {"identity.json", "wal", "state", REPLACEMENT_FILE}:
        _reject(f"{directory} is not a comity data directory; pass the node's --data", 2)
    if successor is not None and successor.place != place:
        _reject(f"the node in {directory} is configured as node {successor.place}, not {place}", 2)
    owner = identity_of(str(directory)).get("node")
    if isinstance(owner, int) and (owner - place) % REBUILD_ID_STEP:
        _reject(f"{directory} belongs to node {owner}, not to node {place}", 2)


def _check_cluster(state: ClusterState, lineage: list[int], addresses: list[str], force: bool) -> None:
    """Raise `CommandError` if the cluster still needs the nodes in `lineage`. Without `force`, also raise it
    if the node is healthy or the cluster has no member at the initial Redis `addresses`.
    """
    if blockers := list(dict.fromkeys(state.removal_blockers(lineage))):
        _reject(
            f"the cluster still needs node {lineage[0]}: {'; '.join(blockers[:5])}. Start the nodes that "
            "are down; `comity status` has the step for any other. If a keyspace has permanently lost its "
            "replicas, drop it and restore it from a backup"
        )
    if force:
        return
    if addresses and not {each.redis for each in state.leader.addresses.values()} & set(addresses):
        _reject(
            f"this directory belongs to a cluster created at {', '.join(addresses)}, but the contacted "
            "cluster has no node there; correct --url, or pass --force if all addresses have changed"
        )
    if state.is_healthy(lineage[0]):
        _reject(f"node {lineage[0]} is healthy; pass --force to rebuild it anyway")


def _with_password(url: str, ask_password: Callable[[], str]) -> str:
    """Return `url`, with the admin user's login if the cluster demands one."""
    try:
        query_members(url)
    except NoNodeReachableError as error:
        if LOGIN_REQUIRED in str(error):
            hosts = ",".join(resolve_url(url))
            return current()._replace(user=pki_dir.ADMIN, password=ask_password()).url(hosts)
    return url


def query_cluster_state(url: str) -> ClusterState | str:
    """Return the cluster's state, or an error message if it is unavailable."""
    try:
        seen = query_members(url)
        leader = leader_among(seen, "default")
        if leader is None:
            return (
                "the reachable nodes have no leader, and a rebuild needs a majority of the members; "
                "start the others, or run `comity status` for the cause"
            )
        if {each.node for each in seen} != leader.addresses.keys():
            seen = query_members(current().url(leader.redis))
        return ClusterState(
            leader, {each.node: each for each in seen if each.status}, query_keyspaces(leader.redis)
        )
    except (NoNodeReachableError, redis.RedisError, OSError) as error:
        return str(error)


def _wait_for_cluster_state(url: str) -> ClusterState:
    deadline_s = time.monotonic() + ELECTION_TIMEOUT_S
    while isinstance(state := query_cluster_state(url), str):
        if time.monotonic() > deadline_s:
            _reject(state)
        time.sleep(POLL_S)
    return state


def _add_replacement(
    state: ClusterState, place: int, where: dict[str, str], directory: Path, secrets: Path, report: Report
) -> Replacement:
    """Add the replacement to the cluster, and record it in the data directory."""
    successor = invite_replacement(state, place, where)
    report(f"node {successor.node} replaces node {state.lineage(place)[0]} at {where['redis']}")
    for warning in state.warnings():
        report(warning)
    if current().secure:
        _issue_certificate(secrets, successor.node, host_in(where["redis"]), report)
    directory.mkdir(0o750, exist_ok=True)
    make_durable(directory)
    successor.write(directory)
    return successor


def invite_replacement(state: ClusterState, place: int, where: dict[str, str]) -> Replacement:
    """Add a learner with a new node ID at the old node's "peer" and "redis" addresses."""
    leader, lineage = state.leader, state.lineage(place)
    node = lineage[-1] + REBUILD_ID_STEP
    while node in leader.addresses:
        node += REBUILD_ID_STEP
    invitation = ""
    if current().secure or current().password or leader.needs_join_token:
        invitation = execute(current().url(leader.redis), "COMITY.TOKEN", "INVITE", str(node))
    # `comity up` may have changed its ports while the node was down.
    moved = [each for each in lineage if leader.addresses[each].peer != where["peer"]]
    for each in (*moved, node):
        if error := change_members(leader, {"action": "add", "node": each, **where}):
            raise CommandError(f"could not add node {each} at {where['peer']}: {error}", 1)
    members = {each: at for each, at in leader.addresses.items() if each not in lineage}
    members[node] = Addresses(where["redis"], where["peer"])
    text = ",".join(f"{each}={at.peer}/{at.redis}" for each, at in members.items())
    return Replacement(place=place, node=node, replaces=lineage[-1], members=text, invitation=invitation)


def _issue_certificate(secrets: Path, node: int, host: str, report: Report) -> None:
    """Issue a certificate for the new node ID if `secrets` holds the CA key, as it does with `comity up`.
    Otherwise, tell the operator how to issue one.
    """
    if (secrets / pki_dir.CA_KEY_FILE).exists():
        pki_dir.PkiDirectory(secrets).issue_node(node, [host, "localhost", "127.0.0.1", "::1"])
    else:
        report(
            f"the node needs a certificate: run `comity certs issue {node}={host}` on the machine with "
            f"the CA, then copy the files of node-{node} into this node's --secrets directory, or run its "
            "install.sh if the node was installed that way. "
            "Do not run `comity member add`: the rebuild adds the node"
        )


def _stop_predecessor(directory: Path, process: int, report: Report) -> None:
    """Send SIGTERM to the process that uses the directory, unless it has already started as the
    replacement.
    """
    time.sleep(POLL_S)
    successor = read_replacement(directory)
    if successor is not None and not successor.begun and lock_holder(str(directory)) == process:
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
        report(f"stopped process {process}, which ran with the old node ID")


def change_members(leader: NodeStatus, body: dict[str, Any]) -> str:
    """Send a membership change to the leader. Return an error message, or "" on success."""
    try:
        login = admin_port_login(leader.redis)
    except CommandError as error:
        return str(error)
    found = admin_http.ask(leader.admin, "/status", login=login) if leader.admin else None
    if found is None or decode_status(found).node != leader.node:
        return f"cannot reach the admin port of the leader, node {leader.node}; check its --admin"
    status, answer = admin_http.post_json(leader.admin, "/members", body, login)
    return "" if status == 200 else str(answer.get("error", answer))


def _run_to_completion(url: str, successor: Replacement, timeout_s: int, report: Report) -> None:
    began_s = reported_s = time.monotonic()
    reported = ""
    while waiting := advance_rebuild(url, successor.place, successor.node):
        now_s = time.monotonic()
        if now_s - began_s >= timeout_s:
            raise CommandError(
                f"not finished after {timeout_s} s: {waiting}. Run the same command again to resume",
                1,
            )
        if waiting != reported and now_s - reported_s > PROGRESS_INTERVAL_S:
            reported, reported_s = waiting, now_s
            report(f"waiting: {waiting}")
        time.sleep(POLL_S)


def advance_rebuild(url: str, place: int, node: int) -> str:
    """Perform the next step. Return a description of what the rebuild is waiting for, or "" when it is
    complete.
    """
    state = query_cluster_state(url)
    if isinstance(state, str):
        return state
    if node not in state.responding or node not in state.leader.addresses:
        return f"node {node} is unreachable; start it unless a supervisor restarts it"
    for log in state.raft_keyspaces():
        step = state.next_change(log, place, node)
        if not isinstance(step, str):
            return (
                change_members(step[0], {**step[1], "keyspace": log})
                or f"the members of {log!r} are changing"
            )
        if step:
            return step
    for name, allowed_nodes in state.placement_updates(place, node):
        args = ["ALTER", name, "NODES", ",".join(map(str, allowed_nodes))]
        try:
            login = admin_port_login(state.leader.redis)
        except CommandError as error:
            return str(error)
        _, answer = admin_http.post_json(state.leader.admin, "/keyspaces", {"words": args}, login)
        return str(answer.get("error", f"keyspace {name!r} is moving to new nodes"))
    if names := state.unfinished_keyspaces():
        return f"keyspaces are being copied: {', '.join(names[:5])}"
    status = state.responding[node].status
    assert status is not None
    return "" if status.ready else f"node {node}: {status.health}"
