"""`comity doctor`: run the machine and cluster diagnostics and print the findings."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, NamedTuple

import redis
import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Config, Url
from comity.node.runtime.config import NodeLimits
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, DEFAULT_NODES
from comity.ops.doctor import cluster, layout, machine, python
from comity.ops.doctor.findings import FINE, PROBLEM, WARNING, Finding
from comity.ops.local.data_dir import addresses_at, node_directories, url_of
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_members, query_reports
from comity.ops.own_node import own_config, own_settings, redis_addresses, url_for_node
from comity.ops.profile import has_profile
from comity.ops.redis_connection import LOGIN_REQUIRED, explain_error, resolve_url
from comity.server.config import ServerConfig, load
from comity.server.disk.datadir import identity_of, initial_redis_addresses, lock_holder
from comity.server.errors import StartError
from comity.server.expectations import check_data, expects_data
from comity.server.replacement import read_replacement
from comity.system.containers import is_in_container

COLOURS = {FINE: "green", WARNING: "yellow", PROBLEM: "red"}
_IMAGE_ADDRESSES = ("COMITY_REDIS", "COMITY_PEER", "COMITY_ADMIN")
_NODE_VARIABLES = ("COMITY_CONFIG", "COMITY_SECRETS", "COMITY_INSECURE")
"""A node cannot listen on the image's addresses without one of these, or its flag."""


class LocalNode(NamedTuple):
    """A node on this machine, with the ID from its configuration, which a rebuild does not change."""

    configured_id: int
    directory: Path
    addresses: list[str]
    """The node's listen addresses, if known."""


def doctor(
    url: Url = "",
    data: Annotated[
        str | None,
        typer.Option(help="Data directory of `comity up` or `comity serve`. Defaults to comity-data."),
    ] = None,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Check ports, clocks, disks, limits, versions and leftover files, and suggest fixes.

    Checks this machine, even before a node has run on it, and the cluster if it is reachable. Changes
    nothing. Exits with code 1 if it finds a problem; warnings do not affect the exit code.

    \b
    Example:
      comity doctor
      comity doctor --config /etc/comity/node.toml
    """
    try:
        is_unspecified = data is None and not DEFAULT_DATA_DIR.exists()
        config = config or (own_config() if is_unspecified and not url and _can_check_own_node() else None)
        environment = dict(os.environ) if config else _environment()
        settings = load(config, {"data": data}, environment)
        configured = bool(config or {"COMITY_CONFIG", "COMITY_REDIS"} & environment.keys())
        if is_unspecified and not (url or configured) and has_profile():
            url = ",".join(resolve_url(""))
        here, own_url = (
            _configured_node(settings, url) if configured else _discover_nodes(Path(settings.data), bool(url))
        )
        resolve_url(url or own_url)
    except (StartError, ValueError) as error:
        fail("doctor", str(error), 2)
    is_for_nodes = bool(here or data) or not is_in_container()
    findings = list(dict.fromkeys(_findings(settings, here, url, own_url, is_for_nodes)))
    if as_json:
        typer.echo(json.dumps([each._asdict() for each in findings], indent=1))
    else:
        for each in findings:
            typer.echo(
                f"{typer.style(f'{each.level:8}', fg=COLOURS[each.level])} {each.subject:10} {each.text}"
            )
            if each.remedy:
                typer.echo(f"{'':19} -> {each.remedy}")
    raise typer.Exit(int(any(each.level == PROBLEM for each in findings)))


def _environment() -> dict[str, str]:
    """Return the environment, without the addresses that the image also sets where no node runs."""
    is_inherited = is_in_container() and os.environ.keys().isdisjoint(_NODE_VARIABLES)
    return {
        name: text for name, text in os.environ.items() if not (is_inherited and name in _IMAGE_ADDRESSES)
    }


def _can_check_own_node() -> bool:
    """Return whether this machine has a node whose files this account may read."""
    own = own_settings()
    return own is not None and (os.access(own.data, os.R_OK) or not os.path.exists(own.data))


def _configured_node(settings: ServerConfig, url: str) -> tuple[list[LocalNode], str]:
    """Return the local node that these settings describe, and the URL of its cluster."""
    addresses = [settings.redis, settings.peer, settings.admin, settings.cluster_address]
    url = url_for_node(url, redis_addresses(settings), settings)
    return [LocalNode(settings.node, Path(settings.data), list(filter(None, addresses)))], url


def _discover_nodes(data: Path, elsewhere: bool) -> tuple[list[LocalNode], str]:
    """Return the local nodes in a data directory, and the URL of their cluster.

    For an empty directory, assume the default three nodes, unless `elsewhere` says that --url named a
    cluster.
    """
    identity, successor = identity_of(str(data)), read_replacement(data)
    if identity or successor:
        place = successor.place if successor else identity.get("node", 1)
        return [LocalNode(place, data, [])], ",".join(initial_redis_addresses(str(data)))
    url, places = url_of(data), node_directories(data)
    if not places and not elsewhere:
        places = {place: data / f"node-{place}" for place in (1, 2, 3)}
    return [
        LocalNode(place, directory, list(addresses_at(url or DEFAULT_NODES[0], place).values()))
        for place, directory in places.items()
    ], url


def _check_expected_node(settings: ServerConfig) -> Iterator[Finding]:
    """Check that a node that is known to belong to a cluster has its data, and runs. Raises `StartError`."""
    check_data(settings)
    if expects_data(settings) and not lock_holder(settings.data):
        text = f"no running node was found in {settings.data}"
        yield Finding(WARNING, "nodes", text, "read the end of the node's log, and start it")


def _findings(
    settings: ServerConfig, here: list[LocalNode], url: str, own_url: str, is_for_nodes: bool
) -> Iterator[Finding]:
    """Run all checks. `here` are the local nodes, and `own_url` is their cluster's, used if `url`
    is empty. This machine's Python, limits and disk matter only if it `is_for_nodes`.
    """
    data = Path(settings.data)
    processes = {each.configured_id: lock_holder(str(each.directory)) for each in here}
    seen: list[NodeStatus] = []
    try:
        seen = query_members(url or own_url)
    except NoNodeReachableError as error:
        if not url and LOGIN_REQUIRED in str(error):  # A node's account has no login.
            remedy = "to check the cluster, run `comity doctor` where you are logged in"
            yield Finding(WARNING, "nodes", "the cluster needs a login; checking only this machine", remedy)
        elif url or any(processes.values()):
            yield Finding(PROBLEM, "nodes", "cannot query the cluster", str(error))
        else:
            yield Finding(FINE, "nodes", "no node is reachable; checking only this machine")
    clients = settings.bounds.get("connections", NodeLimits().connections)
    checks = [
        (
            "ports",
            machine.check_ports(
                [at for each in here if not processes[each.configured_id] for at in each.addresses]
            ),
        ),
    ]
    if is_for_nodes:
        checks += [
            ("limits", machine.check_limits(max(processes.values(), default=0), clients)),
            ("python", python.check_own_python()),
            ("data", _check_expected_node(settings)),
            ("disk", machine.check_disk(data)),
            ("leftovers", machine.check_log_sizes(data)),
        ]
    for each in here:
        rebuild = f"comity rebuild {each.configured_id} --data {data}"
        checks.append(("data", machine.check_wal(each.directory, rebuild)))
        checks.append(
            ("leftovers", machine.check_leftovers(each.directory, rebuild, [one.node for one in seen]))
        )
    if any(each.status for each in seen):
        reports = query_reports(seen)
        checks += [
            ("nodes", cluster.check_verdict(reports)),
            ("alerts", cluster.check_alerts(reports)),
            ("backup", cluster.check_backup_place(reports)),
            ("layout", layout.check_layout(reports)),
            ("scrub", cluster.check_scrub(seen)),
            ("ports", cluster.check_this_machine(seen, reports)),
        ]
    for subject, check in checks:
        try:
            yield from check
        except StartError as error:
            yield Finding(PROBLEM, subject, error.what, error.remedy)
        except (OSError, redis.RedisError) as error:
            remedy = "fix the error, or run this command as the user that runs the node"
            yield Finding(PROBLEM, subject, f"cannot be checked: {explain_error(error)}", remedy)
