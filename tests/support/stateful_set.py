"""The cluster of deploy/kubernetes, and the steps that the manual takes on it."""

import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

from tests.support.containers import DEPLOY, Engine
from tests.support.orchestrators import Kubernetes, Pod, manifests
from tests.support.waiting import until

PAGE = (DEPLOY.parent / "docs/operating/kubernetes.md").read_text()
TIMEOUT_S = 60
PROBE_PERIOD_S = 0.3
CLIENT = """
import sys, redis
password = open("/secrets/password").read()
client = redis.Redis(
    "comity", username="admin", password=password, decode_responses=True,
    ssl=True, ssl_ca_certs="/secrets/ca.crt", ssl_check_hostname=True,
)
for command in sys.argv[1:]:
    try:
        print(client.execute_command(*command.split()))
    except redis.ResponseError as error:
        print(type(error).__name__)
"""
"""An ordinary client of the Service `comity`, which checks that name against the certificate."""


wait_for = partial(until, timeout_s=TIMEOUT_S, pause_s=PROBE_PERIOD_S)
"""Waits at a pace that suits conditions that start processes."""


class Deployment:
    """The StatefulSet, the Service in front of it, and the admin pod."""

    def __init__(self, engine: Engine) -> None:
        self.kubernetes = Kubernetes(engine)
        self.kubernetes.apply_secrets("--namespace", "shop")
        self.admin = self.kubernetes.create_pod("Pod", "comity-admin")
        self.pods: dict[int, Pod] = {}

    def create(self, ordinal: int) -> Pod:
        """Create a pod at a new address. Its name resolves only after it has started."""
        pod = self.pods[ordinal] = self.kubernetes.create_pod("StatefulSet", "comity", ordinal)
        wait_for(f"{pod.name} has started", lambda: pod.passes("startupProbe"))
        return pod

    def start(self) -> None:
        for ordinal in range(3):
            self.create(ordinal)
        assert all(pod.passes("livenessProbe") for pod in self.pods.values())
        assert not self.endpoints()
        for pod in self.pods.values():
            pod.publish_name()
        self.wait_until_all_are_ready()

    def add(self, ordinal: int) -> None:
        """Add a pod as a new member, with the steps of the manual."""
        node, host = str(ordinal + 1), f"comity-{ordinal}.comity-nodes"
        added = self.admin.exec("comity", "member", "add", node, f"{host}:6479", f"{host}:6379")
        token = re.findall(r"--join-token (\S+)", added)[0]
        self.kubernetes.secrets["comity-join"] = {f"comity-{ordinal}": token.encode()}
        self.create(ordinal).publish_name()
        self.admin.exec("comity", "member", "promote", node, "--wait", "10m")
        del self.kubernetes.secrets["comity-join"]
        self.wait_until_all_are_ready()

    def endpoints(self) -> list[Pod]:
        running = [pod for pod in self.pods.values() if pod.process.poll() is None]
        return [pod for pod in running if pod.passes("readinessProbe")]

    def wait_until_all_are_ready(self) -> None:
        wait_for("all pods are ready", lambda: len(self.endpoints()) == len(self.pods))

    def call(self, *commands: str) -> list[str]:
        """Send commands to the last pod whose readiness probe passes, and return the replies."""
        self.kubernetes.engine.publish("comity", until("an endpoint", self.endpoints)[-1].sandbox.address)
        return self.admin.exec("python", "-c", CLIENT, *commands).splitlines()


def with_new_claims(directory: Path, name: str) -> dict:
    """Run the commands with which the manual renames the claims on a copy of the manifests, and load that."""
    if not (directory / "deploy").exists():
        shutil.copytree(DEPLOY / "kubernetes", directory / "deploy/kubernetes")
    script = "\n".join([f"NEW={name}", *re.findall(r'sed -i.bak "/# claim[^&\n]*', PAGE)])
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)
    return manifests(directory / "deploy")
