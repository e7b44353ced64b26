"""The runbooks' own commands on real processes, together with the wrong steps that their pages list."""

import json
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import redis
from tests.support.runbooks import ADMINISTRATION, BY_HAND, Site, commands
from tests.support.waiting import until

KEYS = {f"{prefix}:{n}": b"confidential-%d" % n for prefix in ("orders", "carts", "plain") for n in range(20)}
SERVE = "comity serve --config /etc/comity.toml"
RESTORE = "comity restore file:///var/backups/comity --config /etc/comity.toml"
BACKUP_KEY = "--encryption-key file:backup.key"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    try:
        site.deploy()
        with site.client(1) as client:
            client.execute_command("KEYSPACE CREATE orders REPLICATION raft SHARDS 2")
            client.execute_command("KEYSPACE CREATE carts REPLICATION quorum")
            client.execute_command("ACL SETUSER shop on >secret ~orders:* +@all")
            for key, value in KEYS.items():
                client.set(key, value)
        yield site
    finally:
        site.kill(*site.servers)


def assert_survives_loss_of_node_1(site: Site, survivor: int) -> None:
    def is_replicated() -> bool:
        with site.client(survivor) as client:
            groups = json.loads(client.execute_command("COMITY.STATUS"))["groups"]
        memberships = [each["members"] for each in groups.values() if each.get("members")]
        return len(groups) == 4 and all(
            len(each["voters"]) == 3 and survivor in each["voters"] and not each["outgoing"]
            for each in memberships
        )

    def values() -> dict[str, object]:
        with suppress(redis.ResponseError), site.client(survivor) as client:
            return {key: client.get(key) for key in KEYS}
        return {}

    until("every shard has three replicas", is_replicated)
    site.kill(1)
    assert until("the survivors serve", values) == KEYS
    with site.client(survivor, "shop", "secret") as client:
        assert client.set("orders:new", "1")
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("plain:1")
    for file in (site.root(survivor) / "var/lib/comity").rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            assert file.name == "reserve" or b"confidential" not in file.read_bytes()


def back_up_to_nodes_1_and_2(site: Site) -> None:
    site.run(ADMINISTRATION, "openssl rand -hex 32 > backup.key")
    site.run(ADMINISTRATION, f"comity backup start file:///var/backups/comity {BACKUP_KEY} --spool spool")
    site.run(ADMINISTRATION, "comity backup stop")
    for node in (1, 2):
        shutil.copytree(site.root(ADMINISTRATION) / "var/backups", site.root(node) / "var/backups")
        shutil.copy(site.root(ADMINISTRATION) / "backup.key", site.root(node))


def move_data_aside(site: Site, node: int) -> None:
    site.run(node, "mkdir old && mv /var/lib/comity/* old")


@pytest.mark.soak
@pytest.mark.parametrize("secrets", ["kept", "lost"])
def test_restore_runbook_yields_three_secure_nodes(site: Site, secrets: str) -> None:
    back_up_to_nodes_1_and_2(site)
    assert "stop that node" in site.run(1, f"{RESTORE} {BACKUP_KEY}", fails=True)
    site.kill(1, 3)
    assert "move its contents aside" in site.run(1, f"{RESTORE} {BACKUP_KEY}", fails=True)
    move_data_aside(site, 1)
    assert "node 2 is running" in site.run(1, f"{RESTORE} {BACKUP_KEY}", fails=True)
    site.kill(2)
    move_data_aside(site, 2)
    assert "--encryption-key" in site.run(1, RESTORE, fails=True)
    if secrets == "lost":
        password = site.placeholders["ADMIN_PASSWORD"]
        shutil.rmtree(site.root(ADMINISTRATION) / "comity-secrets")
        site.provision()
        site.placeholders["ADMIN_PASSWORD"] = password
    site.exported.clear()

    printed = ""
    for machine, line in commands(BY_HAND, "Restoring by hand"):
        if line.startswith("comity member add 2"):
            assert "pass the --join-token" in site.run(2, SERVE, fails=True)
            (site.root(2) / "etc/comity-secrets/expect-data").unlink()  # As on a new host.
            assert site.rewrite(2, line) in site.run(2, SERVE, fails=True)
            assert "only one node is restored" in site.run(2, f"{RESTORE} {BACKUP_KEY}", fails=True)
            assert not list((site.root(2) / "var/lib/comity").iterdir())
        if line.startswith("comity-secrets/node-3/"):
            # With a new master key, the node cannot read which cluster its old data belongs to.
            refusal = "move its contents aside" if secrets == "kept" else "current master key"
            assert refusal in site.run(3, f"{SERVE} --join-token TOKEN", fails=True)
            move_data_aside(site, 3)
        if line.startswith(("comity member add", "comity member promote")):
            assert site.rewrite(machine, line) in printed
        if line.startswith("comity-secrets/"):
            assert site.rewrite(machine, line).removeprefix("comity-secrets/").partition("@")[0] in printed
        printed += site.run(machine, line)

    site.kill(2)
    site.run(2, SERVE)
    assert_survives_loss_of_node_1(site, 3)


@pytest.mark.soak
def test_replacement_runbook_replaces_a_node_of_a_secure_cluster(site: Site) -> None:
    site.kill(3)
    assert "comity member remove 3" in site.run(ADMINISTRATION, "comity member remove 2", fails=True)
    assert "comity member add" in site.run(ADMINISTRATION, "comity member promote 4", fails=True)

    for machine, line in commands(BY_HAND, "Replacing a node by hand"):
        output = site.run(machine, line)
        if line.startswith("comity member add"):
            assert "--encryption-key" in output
            site.install(4)
            assert "--join-token" in site.run(4, SERVE, fails=True)
            assert "is not connected" in site.run(machine, "comity member promote 4", fails=True)
            assert "--new-token" in site.run(machine, line, fails=True)
            site.run(machine, f"{line} --new-token")

    assert [row.split()[0] for row in output.splitlines() if "healthy" in row] == ["1", "2", "4"]
    assert_survives_loss_of_node_1(site, 4)
