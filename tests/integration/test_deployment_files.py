"""The commands, variables and probes of deploy/, on real processes in network namespaces."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.compose_restore import check_restore_with_compose
from tests.support.containers import DEPLOY, Engine
from tests.support.orchestrators import Compose, manifests
from tests.support.stateful_set import PAGE, TIMEOUT_S, Deployment, wait_for, with_new_claims

from comity.node.runtime.messages.backup import NEVER_STARTED
from comity.parsing.scalars import parse_size


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    if os.geteuid() or not all(map(shutil.which, ("ip", "curl", "chroot"))):
        pytest.skip("needs root, iproute2 and curl")
    made = Engine(tmp_path, ipv6=getattr(request, "param", "IPv4") == "IPv6")
    try:
        made.open()
        yield made
    finally:
        made.close()


def test_every_container_has_a_memory_limit_above_its_budget() -> None:
    for each in manifests().values():
        pod = each.get("spec", {}).get("template", each).get("spec", {})
        for container in (*pod.get("initContainers", ()), *pod.get("containers", ())):
            variables = {entry["name"]: entry.get("value") for entry in container.get("env", ())}
            budget = parse_size(variables.get("COMITY_MEMORY_BYTES", "0"))
            assert parse_size(container["resources"]["limits"]["memory"] + "B") >= 1.5 * budget


def test_each_restore_of_the_manual_uses_new_claims_and_deletes_none(tmp_path: Path) -> None:
    assert not re.search(r"delete.* pvc|rm -r", PAGE)
    for name in ("data1", "data22"):
        objects = with_new_claims(tmp_path, name)
        nodes = objects["StatefulSet", "comity"]["spec"]
        assert "persistentVolumeClaimRetentionPolicy" not in nodes
        assert nodes["volumeClaimTemplates"][0]["metadata"]["name"] == name
        assert {"name": name, "mountPath": "/data"} in nodes["template"]["spec"]["containers"][0][
            "volumeMounts"
        ]
        assert re.findall(r"(\w+)-comity-\d", str([*objects.values()])) == [name] * 3


def test_backup_target_is_named_once() -> None:
    assert str(manifests()).count("file:///") == (DEPLOY / "compose.yaml").read_text().count("file:///") == 1


@pytest.mark.soak
def test_manifests_validate_against_kubernetes_schemas() -> None:
    schemas = pytest.importorskip("kubernetes_validate")
    for manifest in manifests().values():
        schemas.validate(manifest, "1.33", strict=True)


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["IPv4", "IPv6"], indirect=True)
def test_secure_pods_survive_a_rolling_restart_and_serve_gossip_without_a_majority(engine: Engine) -> None:
    deployment = Deployment(engine)
    deployment.start()
    pods = deployment.pods
    assert pods[0].status("readinessProbe", "/health") == 401
    assert pods[0].exec("ls", "/secrets").split() == [
        *("ca.crt", "cluster.key", "encryption.key", "node.crt", "node.key", "revoked.crl", "users.acl")
    ]
    assert deployment.call("KEYSPACE CREATE carts REPLICATION gossip", "SET order paid") == ["OK", "True"]
    backup = deployment.kubernetes.create_pod("Deployment", "comity-backup")
    wait_for("the backup is ready", lambda: backup.passes("readinessProbe"))

    for ordinal in (2, 1, 0):
        pods[ordinal].delete()
        assert deployment.call(f"SET while-down-{ordinal} {ordinal}") == ["True"]
        deployment.create(ordinal).publish_name()
        deployment.wait_until_all_are_ready()
    assert deployment.call(*(f"GET while-down-{ordinal}" for ordinal in range(3))) == ["0", "1", "2"]

    verify = [
        "comity",
        "backup",
        "verify",
        "file:///data/archive",
        "--encryption-key",
        "file:/secrets/backup.key",
    ]
    wait_for("the backup has all keys", lambda: " 4 keys match" in backup.exec(*verify))
    assert pods[0].exec("mktemp").startswith("/tmp/")
    backup.delete()

    pods[1].crash()
    pods[2].crash()
    wait_for(
        "the quorum is lost", lambda: pods[0].status("readinessProbe", "/readyz?keyspace=default") == 503
    )
    wait_for("the ACL lease has expired", lambda: deployment.call("DBSIZE") == ["ClusterDownError"])
    assert deployment.endpoints() == [pods[0]]
    assert pods[0].passes("livenessProbe")
    assert pods[0].status("readinessProbe", "/readyz?keyspace=carts") == 200
    replies = deployment.call("SET carts:7 milk", "GET carts:7", "SET order lost")
    assert replies == ["True", "milk", "ClusterDownError"]

    for ordinal in (1, 2):
        deployment.create(ordinal).publish_name()
    deployment.wait_until_all_are_ready()
    wait_for("the write has spread", lambda: deployment.call("GET carts:7", "GET order") == ["milk", "paid"])


@pytest.mark.soak
def test_pod_with_a_lost_volume_gets_no_clients_until_it_is_rebuilt(engine: Engine) -> None:
    deployment = Deployment(engine)
    deployment.start()
    kubernetes, pods = deployment.kubernetes, deployment.pods
    assert deployment.call("SET order paid") == ["True"]

    pods[2].crash()
    shutil.rmtree(pods[2].volumes["data"])
    deployment.create(2).publish_name()
    status = ["sh", "-c", 'comity status --json --url "${COMITY_URL%@*}@comity-2.comity-nodes:6379" || true']
    wait_for("the peers reject the empty node", lambda: "comity rebuild" in deployment.admin.exec(*status))
    assert pods[2].passes("livenessProbe")
    assert deployment.endpoints() == [pods[0], pods[1]]

    kubernetes.apply_secrets("--namespace", "shop", "--node", "1003")
    pods[2].delete()
    pod = pods[2] = kubernetes.create_pod("StatefulSet", "comity", 2)
    pod.publish_name()
    assert pod.process.wait(TIMEOUT_S) != 0, "the certificate is for a node that does not exist yet"
    rebuild = kubernetes.create_pod("Pod", "comity-rebuild")

    def is_rebuilt() -> bool:
        pod.restart_if_exited()
        return rebuild.process.poll() is not None

    wait_for("the rebuild has ended", is_rebuilt)
    assert rebuild.process.returncode == 0
    deployment.wait_until_all_are_ready()

    revoke = ["certs", "revoke", "node 3", "--offline", "--secrets", str(kubernetes.authority)]
    subprocess.run([sys.executable, "-m", "comity", *revoke], check=True)
    signature = (kubernetes.authority / "revoked.crl").read_text().splitlines()[-3]
    kubernetes.apply_secrets("--namespace", "shop")
    pods[0].delete()
    deployment.create(0).publish_name()
    deployment.wait_until_all_are_ready()
    assert pods[0].succeeds("grep", "-qF", signature, "/secrets/revoked.crl")
    pods[1].delete()
    assert deployment.call("GET order", "SET order sent") == ["paid", "True"]


def test_fourth_pod_joins_with_its_token_and_is_removed(engine: Engine) -> None:
    deployment = Deployment(engine)
    deployment.start()
    kubernetes, admin = deployment.kubernetes, deployment.admin
    kubernetes.apply_secrets("--namespace", "shop", "--node", "4")
    deployment.add(3)
    assert deployment.call("SET order paid") == ["True"]

    deployment.pods[3].delete()
    deployment.create(3).publish_name()
    deployment.wait_until_all_are_ready()

    admin.exec("comity", "member", "remove", "4")
    wait_for("the removed pod gets no clients", lambda: not deployment.pods[3].passes("readinessProbe"))
    assert deployment.call("GET order") == ["paid"]


@pytest.mark.soak
def test_flush_is_undone_and_a_restore_to_new_volumes_can_be_reversed(engine: Engine) -> None:
    deployment = Deployment(engine)
    deployment.start()
    kubernetes, pods = deployment.kubernetes, deployment.pods
    assert deployment.call("SET order paid") == ["True"]
    kubernetes.apply_secrets("--namespace", "shop", "--installed")
    backup = kubernetes.create_pod("Deployment", "comity-backup")
    wait_for("the backup is ready", lambda: backup.passes("readinessProbe"))
    assert deployment.call("FLUSHALL") == ["True"]
    (undo,) = re.findall(r"comity-undo -- sh -c '(.*)'", PAGE)
    kubernetes.create_pod("Pod", "comity-undo").exec("sh", "-c", f"{undo} --yes")
    backup.delete()
    assert deployment.call("GET order", "SET order old") == ["paid", "True"]
    for ordinal in range(3):
        pods.pop(ordinal).crash()

    old = kubernetes.objects, dict(kubernetes.secrets)
    assert kubernetes.create_pod("Pod", "comity-restore").process.wait(TIMEOUT_S) != 0, "the claim has data"
    kubernetes.objects = with_new_claims(engine.directory, "data1")
    assert kubernetes.create_pod("Pod", "comity-restore").process.wait(TIMEOUT_S) == 0
    for ordinal in range(3):
        shutil.rmtree(kubernetes.authority / f"node-{ordinal + 1}")
    kubernetes.apply_secrets("--namespace", "shop", "--installed")
    deployment.create(0).publish_name()
    deployment.wait_until_all_are_ready()
    deployment.add(1)
    deployment.add(2)
    pods[0].delete()
    assert deployment.call("GET order", "SET order sent") == ["paid", "True"]

    pods[1].delete()
    for ordinal in (0, 1):
        deployment.create(ordinal).publish_name()
    deployment.wait_until_all_are_ready()

    for ordinal in range(3):
        pods.pop(ordinal).crash()
    kubernetes.objects, kubernetes.secrets = old
    deployment.start()
    assert deployment.call("GET order") == ["old"]


@pytest.mark.soak
def test_containers_of_an_installed_cluster_do_not_start_on_empty_volumes(engine: Engine) -> None:
    kubernetes, compose = Deployment(engine).kubernetes, Compose(engine)
    kubernetes.apply_secrets("--namespace", "shop", "--installed")
    assert kubernetes.create_pod("StatefulSet", "comity", 0).process.wait(TIMEOUT_S) == 1
    compose.run("setup")
    compose.run("setup", "--installed")
    compose.run("setup")
    compose.start("node1")
    assert compose.processes["node1"].wait(TIMEOUT_S) == 1
    compose.run("setup", "--no-installed")
    compose.start("node2")
    second = compose.sandboxes["node2"]
    wait_for("node2 is alive", lambda: engine.http_status(second, "https", 6579, "/livez", 2) == 200)


@pytest.mark.soak
def test_compose_services_become_healthy_and_rebuild_a_lost_volume(engine: Engine) -> None:
    compose, nodes = Compose(engine), ("node1", "node2", "node3")
    compose.run("setup")
    compose.start("node1")
    first = compose.sandboxes["node1"]
    wait_for("node1 is alive", lambda: engine.http_status(first, "https", 6579, "/livez", 2) == 200)
    assert not compose.is_healthy("node1")
    compose.start("node2")
    compose.start("node3")
    wait_for("all nodes are healthy", lambda: all(map(compose.is_healthy, nodes)))
    assert not compose.is_healthy("backup")
    compose.start("backup")
    wait_for("the backup is healthy", lambda: compose.is_healthy("backup"))
    verify = ("backup", "verify", "file:///data/archive", "--encryption-key", "file:/secrets/backup.key")
    assert "match" in compose.run("backup", *verify)
    compose.run("admin", "cli", "SET", "order", "paid")
    compose.run("admin", "cli", "FLUSHALL")
    compose.run("undo", "1", "--yes")
    assert "paid" in compose.run("admin", "cli", "GET", "order")

    certificate = engine.directory / "volumes/node1-secrets/node.crt"
    old_certificate = certificate.read_bytes()
    compose.run("setup", "certs", "renew", "--within", "400", entrypoint="comity")
    compose.run("setup")
    assert certificate.read_bytes() != old_certificate

    compose.processes["node3"].kill()
    compose.processes["node3"].wait()
    shutil.rmtree(engine.directory / "volumes/node3")
    compose.run("setup", "--node", "1003")
    rebuild = compose.start("admin", "node3:/data", command=("rebuild", "3", "--data", "/data"))

    def is_rebuilt() -> bool:
        if compose.processes["node3"].poll() is not None:
            compose.start("node3")
        return rebuild.poll() is not None

    wait_for("the rebuild has ended", is_rebuilt)
    assert rebuild.returncode == 0
    assert compose.is_healthy("node3")
    assert "1003" in compose.run("admin", "member", "list")


@pytest.mark.soak
def test_running_pod_learns_that_a_backup_is_expected_and_the_admin_pod_reports_it(engine: Engine) -> None:
    deployment = Deployment(engine)
    deployment.start()
    is_missing = "COMITY.BACKUP MISSING"
    assert deployment.call(is_missing) == ["0"]
    assert "all members are healthy" in deployment.admin.exec("comity", "doctor")
    deployment.kubernetes.apply_secrets("--namespace", "shop", "--installed")
    assert deployment.call(is_missing) == ["1"]
    assert NEVER_STARTED in deployment.admin.exec("sh", "-c", "comity doctor || :")


@pytest.mark.soak
def test_compose_restores_to_new_volumes_with_the_steps_of_the_manual(engine: Engine) -> None:
    check_restore_with_compose(engine)
