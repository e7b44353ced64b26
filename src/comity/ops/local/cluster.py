"""Starts, supervises and stops the nodes of `comity up`."""

import os
import shlex
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec

from comity.keyspaces.progress import MISSING
from comity.observe.status import ConfiguredKeyspace, Status, decode_status
from comity.ops.admin_http import ask, post_json
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, DEFAULT_NODES
from comity.ops.hosts.layout import ETCD_PORT
from comity.ops.local.child import Child, Parent, interruptible_sleep
from comity.ops.local.data_dir import (
    PORTS,
    PROBE_PASSWORD,
    PROBE_USER,
    current_node_id,
    node_directories,
    register_supervisor,
)
from comity.ops.local.fronts import Fronts, front_name
from comity.ops.local.preflight import bind_error, wait_for_unused_nodes
from comity.ops.login import Login, current
from comity.ops.processes import ServerProcess
from comity.ops.profile import has_profile
from comity.ops.settled import POLL_S, Statuses, cancellations, decoded, refused_keyspaces, unsettled_reasons
from comity.ops.stopwatch import Stopwatch
from comity.parsing import read_password
from comity.parsing.addresses import host_in, join_address
from comity.server.listener import bind_remedy

READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
PROBE_STOP_TIMEOUT_S = 2.0
PROBE_IDLE_RATE = 0.5
"""The probe's operations per second while the cluster is idle."""
KEYSPACES_TIMEOUT_S = 15.0
ADDRESSES_TIMEOUT_S = 5.0
SETTLE_TIMEOUT_S = 5.0
SLOW_START_S = 3.0
"""The time after which to warn about members without a data directory, even if the nodes are not
ready yet.
"""
SUPERVISION_INTERVAL_S = 0.25
"""The interval between checks for what no signal announces: a node that becomes ready, or a lost parent."""
REPLACEMENT_CHECK_S = 1.0
"""The interval between scans of the data directory for rebuilt nodes, while all nodes are running."""
MEMBERSHIP_CHECK_S = 5.0
"""The interval between checks for nodes that were removed from the cluster."""
DEFAULT_BASE_PORT = 7001
CLUSTER_PORT = ("cluster", 300)
"""The name of the port for Redis Cluster clients, and its offset from the Redis port."""
SENTINEL_PORTS = (("replica", 400), ("sentinel", 500))
"""The names of the ports for Sentinel clients, and their offsets from the Redis port."""
FRONT_PORT = ("etcd", 600)
"""The name of an etcd front's port, and its offset. With `DEFAULT_BASE_PORT`, they begin at `ETCD_PORT`."""
USAGE_EXIT_CODE = 2
"""The exit code of a node with invalid settings. Such a node is not restarted."""


class LocalCluster:
    """Runs and supervises the node processes of `comity up`. The argument `shared` has the `comity serve`
    options that every node gets.

    Nodes are indexed by their configured ID, the N of DATA/node-N, which also determines their ports. A
    rebuilt node keeps that index but has a new node ID in the cluster.
    """

    def __init__(
        self,
        host: str,
        base_port: int,
        data: Path,
        shared: Sequence[str],
        restart: bool,
        parent: int,
        secrets: Path | None = None,
        clustered: bool = False,
        *,
        watch: bool = False,
        sentinel_ports: bool = False,
        etcd: bool = False,
    ) -> None:
        self._optional_ports = [
            *([CLUSTER_PORT] if clustered else ()),
            *(SENTINEL_PORTS if sentinel_ports else ()),
        ]
        self._front_offset = ETCD_PORT - base_port if base_port == DEFAULT_BASE_PORT else FRONT_PORT[1]
        self._has_fronts = etcd
        self._fronts = Fronts(data, print_status, restart=restart)
        self.ports = (*PORTS, *self._optional_ports, *([(FRONT_PORT[0], self._front_offset)] if etcd else ()))
        """The name of each port of a node, and its offset from the Redis port."""
        self.secrets = secrets
        """The PKI directory (see `server.pki_dir`), or None without TLS."""
        self.host = host
        self.base_port = base_port
        self.data = data
        self.serve_options = shared
        self.restart = restart
        """Whether to restart nodes that exit."""
        self.parent = Parent(parent)
        self.children: dict[int, Child] = {}
        """The node processes, by configured ID."""
        self.node_ids: dict[int, int] = {}
        """Each node's current ID in the cluster, by configured ID."""
        self.external_nodes: list[int] = []
        """The configured IDs of nodes that another process has started."""
        self.reported_exits: dict[int, str] = {}
        """The last exit message printed for each node that is down, to suppress duplicates."""
        self.signalled = False
        """Whether SIGINT, SIGTERM or SIGHUP has arrived."""
        self.probe_enabled = watch
        """Whether to run `comity probe` against the cluster."""
        self.probe: ServerProcess | None = None
        self._probe_login: Login | None = None

    @property
    def stopping(self) -> bool:
        """Whether a stop signal has arrived, or the parent process or terminal is gone."""
        return self.signalled or self.parent.gone

    def address(self, node: int, offset: int = 0) -> str:
        """Return a node's HOST:PORT. `offset` is one of those in `ports`."""
        return join_address(self.host, self.base_port + offset + node - 1)

    def run(self, numbers: Sequence[int]) -> int:
        """Run the nodes until a stop is requested, or until all have exited and none will be restarted.

        Return the exit code, which is 0 unless the cluster could not start or a node is down at the end.
        """
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # Always handle SIGINT, which shells ignore for background commands. Respect nohup, which ignores
            # SIGHUP.
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        own = wait_for_unused_nodes(self.data, numbers, lambda: self.stopping, print_status)
        if not own or not self._ports_free(own):
            return 0 if self.stopping else 1
        self.external_nodes = [node for node in numbers if node not in own]
        try:
            for node in own:
                # Create all directories before any node starts, so that a missing one always means lost data.
                (self.data / f"node-{node}").mkdir(parents=True, exist_ok=True)
        except OSError as error:
            print_status(f"{self.data} cannot be created: {error.strerror}; choose another with --data")
            return 2
        self.node_ids = {node: current_node_id(self.data, node) for node in numbers}
        url = Login(self.secrets is not None).url(",".join(map(self.address, sorted({1, *numbers}))))
        with ExitStack() as stack:
            try:
                stack.enter_context(register_supervisor(self.data, url))
            except OSError as error:  # On a full disk the nodes still serve reads.
                print_status(f"`comity down` may not find this process, {os.getpid()}: {error.strerror}")
            stack.callback(self._stop)
            for node in own:
                self._start(node)
            if not self._wait_ready():
                return 0 if self.stopping else 1
            self._update_addresses()
            keyspaces = _report_keyspaces(statuses := self._wait_settled())
            self._fronts.forget_earlier([*map(self.address, numbers)], wants_none=not self._has_fronts)
            self._update_fronts()
            if not self._wait_for_fronts(statuses):
                return 0 if self.stopping else 1
            self._print_ready(keyspaces)
            self._update_probe()
            return self._supervise(stack.enter_context(interruptible_sleep()))

    def _start(self, node: int) -> None:
        members = ",".join(
            f"{number}={self.address(place, 100)}/{self.address(place)}"
            for place, number in self.node_ids.items()
        )
        self.children[node] = Child(node, self._command(node, members), self.data / f"node-{node}.log")
        self.children[node].start()

    def _on_signal(self, number: int, frame: object) -> None:
        self.signalled = True

    def _command(self, node: int, members: str) -> list[str]:
        command = [sys.executable, "-m", "comity", "serve", "--node", str(node)]
        command += ["--data", str(self.data / f"node-{node}"), "--members", members]
        command += ["--redis", self.address(node), "--peer", self.address(node, 100)]
        if self.secrets is not None:
            command += ["--secrets", str(self.secrets / f"node-{self.node_ids.get(node, node)}")]
        for name, offset in self._optional_ports:
            command += [f"--{name}-port", self.address(node, offset).rpartition(":")[2]]
        return [*command, "--admin", self.address(node, 200), *self.serve_options]

    # -- startup checks

    def _ports_free(self, numbers: Sequence[int]) -> bool:
        for name, offset in self.ports:
            for node in numbers:
                address = self.address(node, offset)
                if error := bind_error(self.host, self.base_port + offset + node - 1):
                    reason, remedy = error.strerror or error, bind_remedy(error, "--base-port or --host")
                    print_status(f"cannot listen on the {name} port {address}: {reason}; {remedy}")
                    return False
        return True

    # -- waiting for readiness

    def _wait_ready(self) -> bool:
        """Wait until every child node is ready or has failed.

        Return False if at least half of the nodes have failed, on a timeout, or if a stop is requested.
        """
        watch = Stopwatch()
        slow_start_s = time.monotonic() + SLOW_START_S
        queried = checked_members = False
        while not self.stopping:
            self._poll_children()
            if not queried and (self.external_nodes or any(child.ready for child in self.children.values())):
                queried = self._stop_removed_nodes()
            lost = [node for node, child in self.children.items() if self._has_failed(child)]
            waiting = [node for node, child in self.children.items() if not child.ready and node not in lost]
            if 2 * len(lost) >= len(self.children):
                return False
            if not checked_members and (not waiting or time.monotonic() > slow_start_s):
                checked_members = self._warn_missing_members()
            if not waiting:
                return True
            if watch.elapsed_s() > READY_TIMEOUT_S:
                print_status(
                    f"not ready within {READY_TIMEOUT_S:g} s: nodes {waiting}; see {self.data}/node-*.log"
                )
                return False
            time.sleep(0.02)
        return False

    def _has_failed(self, child: Child) -> bool:
        """Return whether a node has exited, and either will not be restarted or has failed repeatedly."""
        return child.exit_code is not None and (not self._should_restart(child) or child.failures > 1)

    def _status(self, serving: bool = True) -> Status:
        """Return the /status of the first node that responds, or an empty one.

        With `serving`, skip child nodes that are not ready yet.
        """
        alive = [node for node, child in self.children.items() if child.exit_code is None]
        own = [node for node in alive if self.children[node].ready or not serving]
        for node in [*own, *self.external_nodes]:
            if status := ask(self.address(node, 200), "/status"):
                return decode_status(status)
        return Status()

    def _members(self) -> set[int]:
        """Return the IDs of the cluster's members, or an empty set if no node responds."""
        return _members_in(self._status())

    def _warn_missing_members(self) -> bool:
        """Warn about members that are unreachable and have no data directory here. Return False if no node
        can name the members yet.
        """
        status = self._status(serving=False)
        known = {*self.node_ids, *self.node_ids.values()}
        for node in sorted(_members_in(status) - known):
            if not status.links.get(node):
                print_status(
                    f"node {node} is a member but is unreachable, and {self.data}/node-{node} is missing; "
                    f"restore the directory or run `comity rebuild {node} --data {self.data}`; if the "
                    "directories of most nodes are lost, see `comity manual operating/disaster-recovery`"
                )
        return bool(_members_in(status))

    def _update_addresses(self) -> None:
        """Update the cluster's record of each node whose addresses have changed.

        That happens with another --base-port, or if a node was added with other ports.
        """
        for place in self.children:
            node, now = self.node_ids[place], {"peer": self.address(place, 100), "redis": self.address(place)}
            deadline_s = time.monotonic() + ADDRESSES_TIMEOUT_S
            while (error := self._update_address(node, now)) and not self.stopping:
                if time.monotonic() > deadline_s:
                    print_status(
                        f"could not update the address of node {node}: {error}; run: comity member "
                        f"update {node} {now['peer']} {now['redis']} --url redis://{now['redis']}"
                    )
                    break
                time.sleep(0.05)

    def _update_address(self, node: int, addresses: dict[str, str]) -> str:
        """Ask the present leader to record a node's addresses if they have changed. Return an error or ""."""
        status = self._status()
        if not _has_other_addresses(status, node, addresses):
            return ""
        if not (leader := status.metadata.leader):
            return "the cluster has no leader"
        places = {number: place for place, number in self.node_ids.items()}
        admin = self.address(places.get(leader, leader), 200)
        code, answer = post_json(admin, "/members", {"action": "add", "node": node, **addresses})
        if code != 200:
            return str(answer["error"])
        self._wait_addresses(node, addresses)
        return ""

    def _wait_addresses(self, node: int, addresses: dict[str, str]) -> None:
        """Wait until the nodes that lag behind the majority give out a node's new addresses too."""
        deadline_s = time.monotonic() + ADDRESSES_TIMEOUT_S
        for place in self.children:
            while _has_other_addresses(
                decode_status(ask(self.address(place, 200), "/status") or {}), node, addresses
            ):
                if self.stopping or time.monotonic() > deadline_s:
                    return
                time.sleep(0.02)

    def _stop_removed_nodes(self) -> bool:
        """Stop the nodes that are no longer members. Return False if the membership is unknown."""
        members = self._members()
        for node in [node for node in self.children if members and self.node_ids[node] not in members]:
            print_status(
                f"node {node} was removed from the cluster and will not run; you can delete "
                f"{self.data}/node-{node}"
            )
            self._stop_children([self.children.pop(node)])
        return bool(members)

    def _wait_settled(self) -> Statuses:
        """Wait until the running nodes are settled, and return their last statuses. A node's own `ready` line
        may be older than an election or a new keyspace.

        A restarted cluster may resume a long migration, during which it serves. The wait therefore ends after
        `SETTLE_TIMEOUT_S`, which begins once the configured keyspaces exist or `KEYSPACES_TIMEOUT_S` is over.
        """
        began_s = time.monotonic()
        deadline_s = began_s + SETTLE_TIMEOUT_S
        while (reasons := unsettled_reasons(statuses := self._statuses())) and not self.stopping:
            now_s = time.monotonic()
            if _missing_keyspaces(statuses) - refused_keyspaces(statuses).keys():
                deadline_s = min(now_s, began_s + KEYSPACES_TIMEOUT_S) + SETTLE_TIMEOUT_S
            if now_s > deadline_s:
                print_status(f"not settled yet: {reasons[0]}; see `comity status --wait`")
                break
            time.sleep(POLL_S)
        return statuses

    def _wait_for_fronts(self, statuses: Statuses) -> bool:
        """Return False if the fronts fail. A cluster that takes no writes starts without waiting for them."""
        is_closed = any(each.get("writes", "open") != "open" for each in statuses.values() if each)
        if self._has_fronts and is_closed:
            print_status("the etcd fronts may wait until this cluster is promoted, or its block is lifted")
            return True
        return self._fronts.wait_ready(READY_TIMEOUT_S, lambda: self.stopping)

    def _statuses(self) -> Statuses:
        """Return the status of each child that is ready, and of each other node that responds."""
        statuses = {}
        for place in [
            *(place for place, child in self.children.items() if child.ready),
            *self.external_nodes,
        ]:
            if status := ask(self.address(place, 200), "/status"):
                statuses[self.node_ids[place]] = status
            elif place in self.children:  # The node may require a login that this process lacks.
                statuses[self.node_ids[place]] = {"ready": True}
        return statuses

    def _print_ready(self, keyspaces: dict[str, str]) -> None:
        nodes = [node for node, child in self.children.items() if child.ready]
        description = " ".join(
            f"{name.lower()}={','.join(self.address(node, offset) for node in nodes)}"
            for name, offset in self.ports
        )
        if keyspaces:
            description += " keyspaces=" + ",".join(f"{name}={kind}" for name, kind in keyspaces.items())
        self._print_login(nodes[0])  # Print this first, because --detach shows nothing after 'ready'.
        self._print_endpoints(nodes)
        _print(f"ready {description} data={self.data}", sys.stdout)

    def _print_login(self, node: int) -> None:
        """Print how to connect to a node, and the address of its dashboard."""
        address, admin = self.address(node), self.address(node, 200)
        host, port = host_in(address), address.rpartition(":")[2]
        is_found_here = self.data.resolve() == DEFAULT_DATA_DIR.resolve()
        if has_profile():
            where = "in other directories, comity commands" if is_found_here else "comity commands"
            print_status(f"{where} use the cluster of `comity login` unless you set COMITY_URL")
        if self.secrets is None:
            print_status(f"connect with: comity cli --url {address}, or redis-cli -h {host} -p {port}")
            print_status(f"dashboard: http://{admin}")
            if has_profile() or not (is_found_here or address == DEFAULT_NODES[0]):
                print_status(f"for other comity commands: export COMITY_URL=redis://{address}")
            return
        login = current()
        print_status(
            f"connect with: redis-cli --tls --cacert {login.ca} -h {host} -p {port} --user {login.user} "
            f"--pass {login.password}"
        )
        print_status(f"dashboard: https://{admin} (same user and password)")
        print_status(
            f"for other comity commands: export COMITY_CA={login.ca} "
            f"COMITY_URL='rediss://{login.user}:{login.password}@{address}'"
        )

    def _print_endpoints(self, nodes: Sequence[int]) -> None:
        """Print how to connect to the etcd fronts."""
        if not self._has_fronts:
            return
        scheme, login = "https" if self.secrets else "http", current()
        words = [
            "--endpoints",
            ",".join(f"{scheme}://{self.address(at, self._front_offset)}" for at in nodes),
        ]
        if self.secrets:
            words += ["--cacert", login.ca, "--user", f"{login.user}:{login.password}"]
        print_status(f"for etcd's API: {shlex.join(['etcdctl', *words])}")

    # -- supervision

    def _update_fronts(self) -> None:
        """Run a front beside each node, and none beside one that was removed."""

        def options(node: int) -> list[str]:
            words = ["--listen", self.address(node, self._front_offset), "--name", front_name(node)]
            if self.secrets is not None:
                words += ["--secrets", str(self.secrets / f"node-{self.node_ids[node]}")]
            return [*words, "--insecure"] if "--insecure" in self.serve_options else words

        def addresses(node: int) -> str:
            return ",".join(map(self.address, dict.fromkeys((node, *self.node_ids))))

        if self._has_fronts:
            self._fronts.run_only({node: options(node) for node in self.children}, addresses)

    def _update_probe(self) -> None:
        """Start `comity probe` in a child that stops with this process, and again if its login changes."""
        login = current()
        with suppress(OSError, ValueError):
            login = login._replace(user=PROBE_USER, password=read_password(self.data / PROBE_PASSWORD))
        if not self.probe_enabled or login == self._probe_login:
            return
        self._stop_probe()
        self._probe_login = login
        urls = ",".join(self.address(node) for node in self.children)
        environment = {"COMITY_URL": login.url(urls)}
        if login.ca:
            environment["COMITY_CA"] = login.ca
        command = [sys.executable, "-m", "comity", "probe", "--keep", str(self.data / "broken")]
        command += ["--stop-with-parent", str(os.getpid()), "--idle-rate", str(PROBE_IDLE_RATE)]
        self.probe = ServerProcess(
            "probe", command, self.data / "watch.log", environment=environment, log_command=False
        )
        self.probe.start()

    def _supervise(self, sleep: Callable[[float], None]) -> int:
        next_check_s = time.monotonic() + MEMBERSHIP_CHECK_S
        next_scan_s = 0.0
        while not self.stopping:
            exited = any(child.exit_code is not None for child in self.children.values())
            if exited or time.monotonic() > next_scan_s:
                next_scan_s = time.monotonic() + REPLACEMENT_CHECK_S
                self._start_replacements()
                self._update_probe()
                self._update_fronts()
            self._poll_children()
            self._fronts.poll()
            if time.monotonic() > next_check_s:
                next_check_s = time.monotonic() + MEMBERSHIP_CHECK_S
                self._stop_removed_nodes()
            away = [child for child in self.children.values() if child.exit_code is not None]
            if len(away) == len(self.children) and not any(map(self._should_restart, away)):
                break
            if away:
                sleep(0.1)
            elif self.parent.pid or not all(child.ready for child in self.children.values()):
                sleep(SUPERVISION_INTERVAL_S)
            else:
                sleep(REPLACEMENT_CHECK_S)
        return 1 if any(child.exit_code is not None for child in self.children.values()) else 0

    def _start_replacements(self) -> None:
        """Start the replacements that `comity rebuild` has registered, even if the old node was not being
        restarted.
        """
        for place in node_directories(self.data):
            number = current_node_id(self.data, place)
            if number > self.node_ids.get(place, place) and place not in self.external_nodes:
                print_status(f"rebuilding node {place} as node {number}")
                self.node_ids[place] = number
                if place in self.children:
                    self._stop_children([self.children[place]])
                self._start(place)

    def _poll_children(self) -> None:
        """Report nodes that have exited or recovered, and restart those whose backoff has elapsed."""
        for node, child in list(self.children.items()):
            if child.exit_code is None:
                if child.becomes_ready() and self.reported_exits.pop(node, ""):
                    print_status(f"node {node} is healthy again")
            elif child.restart_at_s is None:
                pause_s = child.schedule_restart()
                self._report_exit(child, pause_s if self._should_restart(child) else None)
            elif self._should_restart(child) and child.restart_due:
                members = self._members()
                if members and self.node_ids[node] not in members:
                    self._stop_removed_nodes()
                else:
                    child.start()

    def _should_restart(self, child: Child) -> bool:
        return self.restart and child.exit_code != USAGE_EXIT_CODE

    def _report_exit(self, child: Child, pause_s: float | None) -> None:
        reason = child.describe_exit()
        if self.reported_exits.get(child.node) != reason:
            self.reported_exits[child.node] = reason
            print_status(
                reason + (f"\ncomity up: restarting node {child.node} in {pause_s:g} s" if pause_s else "")
            )

    # -- shutdown

    def _stop_probe(self) -> None:
        if self.probe is not None:
            self.probe.terminate()
            self.probe.wait_or_kill(PROBE_STOP_TIMEOUT_S)

    def _stop(self) -> None:
        self._stop_probe()
        self._fronts.stop()
        self._stop_children(list(self.children.values()))

    def _stop_children(self, children: list[Child]) -> None:
        for child in children:
            child.terminate()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for child in children:
            if not child.wait_or_kill(max(0.1, deadline - time.monotonic())):
                print_status(f"node {child.node} did not stop in {STOP_TIMEOUT_S:g} s; killed")


def _has_other_addresses(status: Status, node: int, addresses: dict[str, str]) -> bool:
    known = status.addresses.get(node)
    return known is not None and not addresses.items() <= msgspec.to_builtins(known).items()


def _configured_keyspaces(statuses: Statuses) -> list[tuple[str, ConfiguredKeyspace]]:
    """Return what each node reports about each keyspace in its configuration."""
    catalogues = [status.known_catalogue for status in decoded(statuses).values()]
    return [pair for catalogue in catalogues for pair in catalogue.settings.items()]


def _missing_keyspaces(statuses: Statuses) -> set[str]:
    return {name for name, each in _configured_keyspaces(statuses) if each.state == MISSING}


def _report_keyspaces(statuses: Statuses) -> dict[str, str]:
    """Print the cancelled changes, and the configured keyspaces that are not as declared. Return
    "replication:level" for each configured keyspace that exists, by name.
    """
    found, missing = _configured_keyspaces(statuses), _missing_keyspaces(statuses)
    errors = {name: each.error for name, each in found if each.error}  # Only the leader may know.
    for name, reason in (dict.fromkeys(sorted(missing), "not created yet, see /status") | errors).items():
        print_status(f"keyspace {name!r}: {reason}")
    for cancellation in cancellations(statuses).values():
        print_status(cancellation)
    return {name: f"{each.replication}:{each.level}" for name, each in found if name not in missing}


def _members_in(status: Status) -> set[int]:
    """Return the member IDs in a node's status, or an empty set if it has no membership."""
    return status.metadata.membership.everyone


def print_status(text: str) -> None:
    """Print a message of `comity up` to standard error."""
    _print(f"comity up: {text}", sys.stderr)


def _print(text: str, stream: Any) -> None:
    with suppress(OSError):  # The terminal may be closed by now.
        print(text, file=stream, flush=True)
