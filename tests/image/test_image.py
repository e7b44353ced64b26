"""The image of deploy/Dockerfile, with the commands, users and probes of the manifests: `make test-image`."""

import json
import os
import re
import shutil
import signal
from collections import Counter
from pathlib import Path

import pytest
from tests.image.bubblewrap import ImageEngine
from tests.image.build import Builder
from tests.image.kubelet import StatefulSet, stop
from tests.support.compose_restore import check_restore_with_compose
from tests.support.stateful_set import TIMEOUT_S, Deployment, wait_for, with_new_claims
from tests.support.waiting import until

pytestmark = [pytest.mark.soak, pytest.mark.processes]

PROGRAMS = ("buildah", "debootstrap", "micromamba", "bwrap", "nsenter", "ip", "curl")
LONGEST_WAIT_S = 30
"""A write that waits this long has met an outage. Shorter waits are reported, because they vary with load."""
VERIFY = ("backup", "verify", "file:///data/archive", "--encryption-key", "file:/secrets/backup.key")


@pytest.fixture(scope="module")
def image():
    if os.geteuid() or not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"needs root and {', '.join(PROGRAMS)}")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "comity-image")
    with Builder(cache).image() as built:
        yield built


@pytest.fixture
def engine(image, tmp_path):
    made = ImageEngine(tmp_path, image)
    try:
        made.open()
        yield made
    finally:
        made.close()


@pytest.fixture
def report(capsys):
    def show(text):
        with capsys.disabled():
            print(f"\n{text}")

    return show


class Application:
    """application.py in the admin pod."""

    def __init__(self, admin):
        self.admin, self.directory = admin, admin.volumes["tmp"]
        shutil.copy(Path(__file__).with_name("application.py"), self.directory)

    def start(self):
        self.admin.exec("sh", "-c", "python /tmp/application.py write > /tmp/application.log 2>&1 &")
        wait_for("a write", (self.directory / "writing").exists)

    def stop(self):
        (self.directory / "stop").touch()
        wait_for("the last write", (self.directory / "writes.json").exists)
        writes = json.loads((self.directory / "writes.json").read_text())
        return list(writes["waits_s"].values()), Counter(writes["errors"])

    def lost(self, pods):
        """Return, for each pod, how many acknowledged writes a client cannot read there."""
        return [int(self.admin.exec("python", "/tmp/application.py", "lost", pod.host_name)) for pod in pods]


def assert_is_confined(pod):
    """The pod's PID 1 is comity, as a user without privileges who cannot change the image."""
    assert "/opt/comity/bin/comity" in pod.exec("cat", "/proc/1/cmdline").split("\0")
    status = dict(line.split(":\t", 1) for line in pod.exec("cat", "/proc/1/status").splitlines())
    assert set(status["Uid"].split()) == {"10001"}
    assert int(status["CapBnd"], 16) == 0
    assert pod.exec("findmnt", "--noheadings", "--output", "VFS-OPTIONS", "/").startswith("ro,")


def start_backup(kubernetes):
    backup = kubernetes.create_pod("Deployment", "comity-backup")
    wait_for("the backup is ready", lambda: backup.passes("readinessProbe"))
    return backup


def examine(admin):
    """Run `doctor`, which must succeed and give no advice that is meant for hosts."""
    findings = admin.exec("comity", "doctor")
    assert "all members are healthy: 1, 2, 3" in findings
    assert "comity deploy" not in findings
    return findings


def restore(deployment):
    """Take the steps of the manual's "Restoring", from the stopped cluster to the new one's backup."""
    kubernetes = deployment.kubernetes
    kubernetes.objects = with_new_claims(kubernetes.engine.directory, "data1")
    assert kubernetes.create_pod("Pod", "comity-restore").process.wait(TIMEOUT_S) == 0
    for directory in kubernetes.authority.glob("node-*"):
        shutil.rmtree(directory)
    kubernetes.apply_secrets("--namespace", "shop")
    deployment.create(0).publish_name()
    deployment.wait_until_all_are_ready()
    deployment.add(1)
    deployment.add(2)
    kubernetes.objects["ConfigMap", "comity-backup"]["data"]["BACKUP_URL"] += "-restored"
    start_backup(kubernetes)


def test_pods_keep_every_acknowledged_write_through_a_rollout_and_a_restore(engine, report):
    deployment = Deployment(engine)
    kubernetes, admin, pods = deployment.kubernetes, deployment.admin, deployment.pods
    application = Application(admin)
    with StatefulSet(deployment) as nodes:
        nodes.start()
        backup = start_backup(kubernetes)
        kubernetes.apply_secrets("--namespace", "shop", "--installed")
        for pod in (*pods.values(), backup):
            assert_is_confined(pod)

        application.start()
        admin.exec("comity", "status", "--wait")
        shutdown_s = nodes.restart()
        waits_s, errors = application.stop()
        report(
            f"rollout: {len(waits_s)} acknowledged writes, longest wait {max(waits_s):.2f} s, "
            f"slowest shutdown {shutdown_s:.1f} s, repeated after errors: {dict(errors)}"
        )
        assert application.lost(pods.values()) == [0, 0, 0]
        assert max(waits_s) < LONGEST_WAIT_S
        report(examine(admin))

        wait_for(
            "the backup has all keys",
            lambda: f" {len(waits_s):,} keys match" in backup.exec("comity", *VERIFY),
        )
        stop(backup, kubernetes.objects["Deployment", "comity-backup"]["spec"]["template"])
        nodes.delete()

    restore(deployment)
    assert application.lost(pods.values()) == [0, 0, 0]
    assert deployment.call("DBSIZE", "DEL orders:0:0") == [str(len(waits_s)), "1"]
    assert application.lost(pods.values()) == [1, 1, 1], "the check notices a missing key"
    assert "BACKUP_URL" in admin.exec("comity", "manual", "operating/kubernetes")
    report(examine(admin))


def test_node_obeys_sigterm_as_pid_1_while_it_imports(engine):
    process = Deployment(engine).kubernetes.create_pod("StatefulSet", "comity", 0).process
    status = Path(f"/proc/{process.first_process()}/status")

    def catches_sigterm():
        """The kernel drops a signal for which PID 1 has no handler."""
        (caught,) = re.findall(r"SigCgt:\t(\w+)", status.read_text())
        return int(caught, 16) >> (signal.SIGTERM - 1) & 1

    until("the node has a handler", catches_sigterm)
    process.terminate()
    assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM


def test_compose_services_start_and_restore_to_new_volumes(engine):
    check_restore_with_compose(engine)
