"""The commands and variables of deploy/, on real processes that have a network namespace each."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.real_nodes import TIMEOUT_S
from tests.support.waiting import until

DEPLOY = Path(__file__).parents[2] / "deploy"
MANIFESTS = DEPLOY / "kubernetes/comity.yaml"
pytestmark = pytest.mark.soak


class Containers:
    """Four hosts on a bridge, with the names of compose and of Kubernetes and the variables of the image."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.spaces = [f"comity-{os.getpid()}-{number}" for number in range(5)]
        """Network namespace names. The first namespace holds the bridge."""
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def connect(self) -> None:
        hub, names = self.spaces[0], "127.0.0.1 localhost\n"
        steps = [*(f"netns add {space}" for space in self.spaces), f"-n {hub} link add hub up type bridge"]
        for host, space in enumerate(self.spaces[1:], 1):
            names += f"10.0.0.{host} node{host} comity-{host - 1}.comity-nodes\n"
            steps += [
                f"-n {hub} link add port{host} up master hub type veth peer eth0 netns {space}",
                f"-n {space} address add 10.0.0.{host}/24 dev eth0",
                *(f"-n {space} link set {link} up" for link in ("lo", "eth0")),
            ]
        (self.directory / "hosts").write_text(names)
        for step in steps:
            subprocess.run(["ip", *step.split()], check=True)

    def _inside(self, host: int) -> list[str]:
        image = re.findall(r"^ +(COMITY_\w+=\S+)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
        own = [f"COMITY_DATA={self.directory}/{host}", f"PATH={Path(sys.executable).parent}:{os.defpath}"]
        named = ["sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self.directory / "hosts")]
        return ["ip", "netns", "exec", self.spaces[host], *named, "env", *image, *own]

    def start(self, host: int, *words: str) -> None:
        self.processes[host] = subprocess.Popen([*self._inside(host), *words])

    def succeeds(self, host: int, command: str) -> bool:
        return not subprocess.call([*self._inside(host), *command.split()], timeout=TIMEOUT_S)

    def answers(self, host: int, path: str) -> bool:
        """Return whether an HTTP probe of `path`, sent from another host, succeeds."""
        return self.succeeds(host % 4 + 1, f"curl --fail --silent -o /dev/null 10.0.0.{host}:6579{path}")


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[Containers]:
    if os.geteuid() or not all(map(shutil.which, ("ip", "curl"))):
        pytest.skip("needs root, iproute2 and curl")
    made = Containers(tmp_path)
    try:
        made.connect()
        yield made
    finally:
        for process in made.processes.values():
            process.kill()
            process.wait()
        for space in made.spaces:
            subprocess.call(["ip", "netns", "delete", space])


def test_manifests_validate_against_kubernetes_schemas() -> None:
    yaml, schemas = pytest.importorskip("yaml"), pytest.importorskip("kubernetes_validate")
    for manifest in yaml.safe_load_all(MANIFESTS.read_text()):
        schemas.validate(manifest, "1.33", strict=True)


def test_pods_bootstrap_then_add_rebuild_and_remove_a_member(containers: Containers) -> None:
    *_, pods = pytest.importorskip("yaml").safe_load_all(MANIFESTS.read_text())
    (pod,) = pods["spec"]["template"]["spec"]["containers"]
    variables = [f"{each['name']}={each['value']}" for each in pod["env"] if "value" in each]
    alive, ready = (pod[probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe"))
    for host in (1, 2, 3, 4):
        containers.start(host, f"POD=comity-{host - 1}", *variables, *pod["command"])
    until("three ready", lambda: all(containers.answers(host, ready) for host in (1, 2, 3)))
    until("the fourth alive", lambda: containers.answers(4, alive))
    assert not containers.answers(4, ready)
    assert containers.succeeds(1, "comity member add 4 comity-3.comity-nodes:6479 comity-3.comity-nodes:6379")
    until("the fourth ready", lambda: containers.answers(4, ready))
    assert containers.succeeds(1, "comity member promote 4")

    containers.processes[3].terminate()
    assert containers.processes[3].wait(TIMEOUT_S) == 0
    shutil.rmtree(containers.directory / "3")
    containers.start(3, "POD=comity-2", *variables, *pod["command"])
    until("the third alive with a new volume", lambda: containers.answers(3, alive))
    rebuild = f"comity rebuild 3 --data {containers.directory}/3"
    assert not containers.succeeds(3, f"{rebuild} --seconds 0")
    containers.processes[3].wait(TIMEOUT_S)
    containers.start(3, "POD=comity-2", *variables, *pod["command"])
    until("the third ready", lambda: containers.answers(3, ready))
    assert containers.succeeds(3, rebuild)
    assert containers.succeeds(1, "comity member remove 4")
    assert containers.succeeds(1, "COMITY_INSECURE=true comity doctor")


def test_compose_services_become_healthy_once_majority_is_up(containers: Containers) -> None:
    services = pytest.importorskip("yaml").safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    check = f"python {DEPLOY}/healthy.py"
    for host in (1, 2, 3):
        service = services[f"node{host}"]
        containers.start(host, *map("=".join, service["environment"].items()), "comity", *service["command"])
        if host == 1:
            until("the first alive", lambda: containers.answers(1, "/"))
            assert not containers.succeeds(1, check)
    until("all healthy", lambda: all(containers.succeeds(host, check) for host in (1, 2, 3)))
