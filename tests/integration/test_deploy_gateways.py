"""Gateways under real systemd, from the last release through an upgrade, a renewal and a restore."""

import json
import random
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import redis
from tests.releases.old_sources import LAST
from tests.support.hosts import Hosts, can_run, wait_for_the_backup
from tests.support.waiting import until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
]
OLD_GATEWAY, NEW_GATEWAY = 4, 5
RANDOM_BYTES = 1 << 20
"""In each value. The disks are encrypted, so the evidence is a size: no compression makes a value smaller."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path, 5) as made:
        yield made


def call(hosts: Hosts, host: int, *words: str | bytes) -> object:
    secrets = hosts.directory / "comity-secrets"
    login = {"username": "admin", "password": (secrets / "admin.password").read_text().strip()}
    client = redis.Redis(
        f"10.0.0.{host}", ssl=True, ssl_ca_certs=str(secrets / "ca.crt"), socket_timeout=60, **login
    )
    with client, ThreadPoolExecutor(1, initializer=hosts.enter_network) as thread:
        return thread.submit(client.execute_command, *words).result()


def write(hosts: Hosts, host: int, data: dict[str, bytes]) -> None:
    for number in range(len(data), len(data) + 3):
        data[key := f"key-{number}"] = random.Random(number).randbytes(RANDOM_BYTES)
        call(hosts, host, "SET", key, data[key])


def missing(hosts: Hosts, host: int, data: dict[str, bytes]) -> list[str]:
    return [key for key, value in data.items() if call(hosts, host, "GET", key) != value]


def stored_bytes(hosts: Hosts, host: int) -> int:
    """Count the bytes in a node's data directory, except the zeros that reserve space."""
    total = 0
    for path in filter(Path.is_file, (hosts.root(host) / "var/lib/comity").rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            while chunk := file.read(1 << 20):
                total += len(chunk) - chunk.count(0)
    print(f"host {host} stores {total:,} bytes")
    return total


def roles(hosts: Hosts) -> list[str]:
    members = json.loads(hosts.run("comity member list --json 2>/dev/null"))
    return [each["role"].replace("leader", "voter") for each in members]


def install_the_release_with_a_gateway(hosts: Hosts) -> None:
    wheel, comity, at = hosts.wheel(LAST), f"comity-{LAST}", f"10.0.0.{OLD_GATEWAY}"
    options = f"--package {wheel} --backup file:///var/backups/comity --yes"
    hosts.run(f"{comity} deploy install root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 {options}")
    hosts.install(OLD_GATEWAY, wheel)
    hosts.run(f"{comity} certs issue 4={at}")
    token = re.search(r"--join-token ([0-9a-f.]+)", hosts.run(f"{comity} member add 4 {at}:6479 {at}:6379"))[
        1
    ]
    hosts.run(f"comity-secrets/node-4/install.sh --join-token {token} root@{at}")
    hosts.run(f"{comity} deploy renew")  # It waits for the gateway.


def test_gateways_never_vote_and_get_no_values_after_the_move(hosts: Hosts) -> None:
    data: dict[str, bytes] = {}
    install_the_release_with_a_gateway(hosts)
    write(hosts, OLD_GATEWAY, data)
    until("the values reach the old gateway", lambda: stored_bytes(hosts, OLD_GATEWAY) > 2 * RANDOM_BYTES)

    assert "workers" in hosts.run(f"comity deploy upgrade {hosts.wheel()} --finalize --yes")
    add = f"comity deploy add --gateway root@10.0.0.{NEW_GATEWAY} --package {hosts.wheel()} --yes"
    hosts.run(f"{add} --move-database-0")
    write(hosts, NEW_GATEWAY, data)
    assert not missing(hosts, NEW_GATEWAY, data)

    hosts.power_off(OLD_GATEWAY)
    certificates = [hosts.root(each) / "etc/comity-secrets/node.crt" for each in (1, 2, 3, NEW_GATEWAY)]
    before = {each.read_text() for each in certificates}
    hosts.run("comity deploy renew --within 10000 --yes")
    assert before.isdisjoint(each.read_text() for each in certificates)
    write(hosts, 1, data)
    wait_for_the_backup(hosts)
    stored = [stored_bytes(hosts, NEW_GATEWAY)]

    hosts.run("comity deploy restore --yes")
    assert roles(hosts) == ["voter"] * 3
    assert not missing(hosts, 1, data)

    hosts.run(add)
    write(hosts, NEW_GATEWAY, data)
    assert not missing(hosts, NEW_GATEWAY, data)
    assert roles(hosts) == ["voter"] * 3 + ["gateway"]
    stored.append(stored_bytes(hosts, NEW_GATEWAY))
    assert max(stored) < RANDOM_BYTES / 2
