"""One cluster's whole life under real systemd, from the last release to the loss of every host."""

import json
import shutil
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.releases.old_sources import LAST
from tests.support import host_image
from tests.support.hosts import Hosts, can_run, wait_for_the_backup

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
]
NODES = "root@10.0.0.1 root@10.0.0.2 root@10.0.0.3"
MEMORY_BYTES = 700 << 20


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path) as made:
        yield made


def write(hosts: Hosts, keys: list[str]) -> None:
    new = [f"key-{number}" for number in range(len(keys), len(keys) + 100)]
    hosts.run("comity cli MSET " + " ".join(f"{key} value-of-{key}" for key in new))
    keys += new


def missing(hosts: Hosts, keys: list[str]) -> list[str]:
    hosts.run(f"comity cli MGET {' '.join(keys)} >values")
    found = (hosts.directory / "values").read_text().replace('"', " ").split()
    return [key for key in keys if f"value-of-{key}" not in found]


def settings(hosts: Hosts, host: int) -> dict:
    return tomllib.loads((hosts.root(host) / "etc/comity.toml").read_text())


def members(hosts: Hosts) -> list[int]:
    return [each["node"] for each in json.loads(hosts.run("comity member list --json 2>/dev/null"))]


def lose_everything_but_the_target(hosts: Hosts) -> None:
    for host in hosts.numbers:
        hosts.power_off(host)
    target = shutil.move(hosts.root(1) / "var/backups", hosts.directory / "target")
    for host in hosts.numbers:
        shutil.rmtree(hosts.root(host))
        host_image.create(hosts.root(host), hosts.directory / "ssh")
    shutil.copytree(target, hosts.root(1) / "var/backups", dirs_exist_ok=True)
    hosts.run("rm -r comity-secrets home && mkdir home && cp -a first-copy comity-secrets")
    hosts.boot(1, 2, 3)


def test_first_copy_of_the_secrets_restores_every_key_and_setting(hosts: Hosts) -> None:
    keys: list[str] = []
    options = f"--package {hosts.wheel(LAST)} --backup file:///var/backups/comity --yes"
    hosts.run(f"comity-{LAST} deploy install {NODES} {options} && cp -a comity-secrets first-copy")
    hosts.on(2, """sed -i '1i labels = "zone=by-hand"' /etc/comity.toml""")
    write(hosts, keys)
    hosts.run("comity deploy stop --yes && comity deploy start")
    for task in (
        f"upgrade {hosts.wheel()} --finalize",
        f"configure memory_bytes={MEMORY_BYTES}",
        f"add root@10.0.0.4 --package {hosts.wheel()}",
        "remove 4",
    ):
        write(hosts, keys)
        hosts.run(f"comity deploy {task} --yes")
    assert members(hosts) == [1, 2, 3]
    wait_for_the_backup(hosts)
    hosts.run("comity deploy restore --yes")
    write(hosts, keys)
    wait_for_the_backup(hosts)

    lose_everything_but_the_target(hosts)
    hosts.run(f"comity deploy restore --package {hosts.wheel()} --yes")
    assert not missing(hosts, keys)
    assert members(hosts) == [1, 2, 3]
    assert [settings(hosts, host)["memory_bytes"] for host in (1, 2, 3)] == [MEMORY_BYTES] * 3
    assert settings(hosts, 2)["labels"] == "zone=by-hand"
    hosts.run("comity status && comity backup status")

    wait_for_the_backup(hosts)
    for host in (1, 2, 3):
        hosts.on(host, "systemctl stop comity && rm -r /var/lib/comity/*")
    for host in (1, 2, 3):
        hosts.on(host, "systemctl start comity || true")
    hosts.run("comity status", fails=True)
    assert "--again" in hosts.run("comity deploy restore --yes", fails=True)
    hosts.run("comity deploy restore --again --yes")
    assert not missing(hosts, keys)
