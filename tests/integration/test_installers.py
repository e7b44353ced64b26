"""The manual's commands for deploying a cluster and replacing a node, on hosts in network namespaces."""

from __future__ import annotations

import re
import shlex
import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from tests.support.hosts import Hosts, can_run
from tests.support.runbooks import BY_HAND, commands
from tests.support.waiting import until

from comity.cli import certs
from comity.cli.init import init

pytestmark = pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo")
eventually = partial(until, retry_on=(AssertionError,), pause_s=0.3)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(tmp_path_factory.mktemp("hosts")) as made:
        for host in made.numbers:
            made.install(host, made.wheel())
        yield made


@pytest.fixture
def hosts(installed: Hosts) -> Iterator[Hosts]:
    yield installed
    installed.print_journals()
    files = "/etc/comity* /etc/systemd/system/comity* /var/lib/comity* /run/comity*"
    for host in installed.numbers:
        installed.on(host, f"systemctl stop 'comity*'; rm -rf {files}; systemctl daemon-reload")
    installed.run("rm -rf ours theirs copy")


def redis_cli(host: int, words: str) -> str:
    return f"redis-cli --tls --cacert comity-secrets/ca.crt -h 10.0.0.{host} {words}"


def contents(directory: Path) -> dict[Path, bytes]:
    found = {}
    for path in (each for name in ("etc", "var") for each in (directory / name).rglob("*")):
        if not path.is_symlink():
            with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
                found[path] = file.read(1 << 20)
    return found


def start_anonymous_client(hosts: Hosts, host: int) -> Path:
    """Try to write without a login until the node asks for one, and return the file with the replies."""
    log = hosts.directory / f"anonymous-{host}"
    attempt = f"{redis_cli(host, 'SET a b')} | tee -a {log.name} | grep NOAUTH"
    log.touch()
    hosts.run(f"until {attempt}; do sleep 0.1; done >/dev/null 2>&1 &")
    return log


def follow(hosts: Hosts, page: str, heading: str) -> None:
    """Run a section's commands. From its start on, a node must serve no client that has no login."""
    logs = []

    def wait_for_nodes() -> None:
        until("each node asks for a login", lambda: all("NOAUTH" in log.read_text() for log in logs))

    for _, line in commands(page, heading):
        if line.endswith("status"):
            eventually(line, partial(hosts.run, line))
        else:
            hosts.run(line, typed="secret")
        if node := re.search(r"node-(\d)/install", line):
            logs.append(start_anonymous_client(hosts, int(node[1])))
    wait_for_nodes()
    assert not any("OK" in log.read_text().split() for log in logs)


def test_manual_deploys_a_secure_cluster_with_a_backup_and_replaces_a_node(hosts: Hosts) -> None:
    lines = [line for _, line in commands(BY_HAND, "Installing by hand")]
    assert len(lines) <= 12
    assert not re.search(r"[;|<>`]|&&|\$\(", "".join(lines))
    follow(hosts, BY_HAND, "Installing by hand")
    shop = "--user shop --pass secret"
    assert "OK" in hosts.run(redis_cli(2, f"{shop} SET orders:1 confidential"))
    assert "NOPERM" in hosts.run(redis_cli(2, f"{shop} GET other"))
    assert "PONG" not in hosts.run(f"redis-cli -h 10.0.0.2 {shop} PING || true")

    process = hosts.process(1)
    assert Path(f"/proc/{process}").stat().st_uid != 0
    hosts.on(3, "systemctl stop comity")
    follow(hosts, BY_HAND, "Replacing a node by hand")
    assert hosts.process(1) == process
    assert (hosts.root(1) / "etc/comity-secrets/revoked.crl").exists()
    token = hosts.placeholders["TOKEN"].encode()
    assert not [path for path, data in contents(hosts.root(4)).items() if token in data]
    assert token not in (hosts.directory / "ssh.log").read_bytes()
    hosts.on(4, "systemctl stop comity")
    hosts.run("comity-secrets/node-4/install.sh root@10.0.0.4")
    eventually("node 4 serves", lambda: "confidential" in hosts.run(redis_cli(4, f"{shop} GET orders:1")))

    hosts.run("comity backup stop")
    verify = f"comity backup verify {hosts.root(1)}/var/backups/comity"
    assert " 1 keys match" in hosts.run(f"{verify} --encryption-key file:comity-secrets/backup/backup.key")
    holders = {"ca.key": [], "node-2/node.key": [2], "backup/backup.key": [1], "backup/password": [1]}
    for host in (1, 2, 3, 4):
        stored = contents(hosts.root(host))
        assert not [path for path, data in stored.items() if b"confidential" in data]
        for name, allowed in holders.items():
            secret = (hosts.directory / "comity-secrets" / name).read_bytes().strip()
            modes = [path.stat().st_mode & 0o777 for path, data in stored.items() if secret in data]
            assert modes == [0o600] * (host in allowed)


def test_installer_updates_certificates_but_keeps_what_belongs_to_the_host(hosts: Hosts) -> None:
    def install(folder: str, *, fails: bool = False) -> str:
        return hosts.run(f"{folder}/install.sh --no-start root@10.0.0.1", fails=fails)

    archive = "/var/a b'\"$(exit)`exit`%n\\"
    for name in ("ours", "theirs"):
        hosts.run(f"comity init {name} --at 1=10.0.0.1 --at 2=10.0.0.2 --backup {shlex.quote(archive)}")
    root, secrets = hosts.root(1), hosts.root(1) / "etc/comity-secrets"
    (root / "etc/comity.toml").touch()
    assert "without this installer" in install("ours/node-1", fails=True)
    (root / "etc/comity.toml").unlink()
    install("ours/node-1")
    install("ours/backup")
    assert (root / archive[1:]).stat().st_uid == (root / "var/lib/comity-backup").stat().st_uid != 0
    assert hosts.on(1, '. /etc/comity-backup/backup.env; printf %s "$BACKUP_URL"') == archive
    assert not hosts.on(1, "systemd-analyze verify --man=no comity.service comity-backup.service")

    for name in ("etc/comity.toml", "etc/comity-secrets/master.key", "etc/comity-backup/backup.key"):
        (root / name).write_text("changed by the operator")
    (root / "var/lib/comity/data").write_text("data")
    before = contents(root)
    (secrets / "node.key").rename(secrets / "node.key.new")  # As after an interruption.
    for folder in ("node-1", "backup"):
        assert "another cluster" in install(f"theirs/{folder}", fails=True)
        assert "kept" in install(f"ours/{folder}")
    assert "is node 1, not node 2" in install("ours/node-2", fails=True)
    assert contents(root) == before

    hosts.run("comity certs issue 1001=10.0.0.1 --secrets ours")
    install("ours/node-1001")
    assert "is node 1001, not node 1" in install("ours/node-1", fails=True)
    changed = {path.name for path, data in contents(root).items() if before[path] != data}
    assert changed == {"node.crt", "node.key", "installed-id"}

    hosts.run("comity certs issue 4=10.0.0.4 --secrets ours")
    assert "comity member add 4" in hosts.run("ours/node-4/install.sh root@10.0.0.4", fails=True)
    assert "needs the token" in hosts.run(
        "ours/node-4/install.sh --join-token 'a b' root@10.0.0.4", fails=True
    )


def test_outdated_folder_undoes_no_renewal_or_revocation(hosts: Hosts) -> None:
    def install(name: str, *, fails: bool = False) -> str:
        return hosts.run(f"{name}/node-1/install.sh --no-start root@10.0.0.1", fails=fails)

    ours, copy, root = hosts.directory / "ours", hosts.directory / "copy", hosts.root(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", partial(float, time.time() - 60))
        init(ours, ["1=10.0.0.1", "2=10.0.0.2", "3=10.0.0.3"])
    shutil.copytree(ours, copy)
    certs.renew(ours, 400)
    install("ours")
    untouched = hosts.on(1, "stat -c %y /tmp")
    assert "newer certificate" in install("copy", fails=True)

    certs.renew(copy, 400)
    certs.revoke("node 2", ours)
    shutil.copy(ours / "revoked.crl", root / "etc/comity-secrets")  # The manual allows this too.
    before = contents(root)
    assert "does not revoke" in install("copy", fails=True)
    certs.revoke("node 3", copy)  # This list is newer and as long, but lacks node 2.
    assert "does not revoke" in install("copy", fails=True)
    assert contents(root) == before

    install("ours")
    assert (root / "etc/comity-secrets/revoked.crl").stat().st_uid != 0
    certs.revoke("node 3", ours)
    (root / "etc/comity-secrets/node.crt").write_text("damaged")
    install("ours")
    for name in ("node.crt", "revoked.crl"):
        assert (root / "etc/comity-secrets" / name).read_bytes() == (ours / "node-1" / name).read_bytes()
    assert hosts.on(1, "stat -c %y /tmp") == untouched


def test_folder_with_an_expired_or_revoked_certificate_installs_nothing(hosts: Hosts) -> None:
    ours, install = hosts.directory / "ours", "ours/node-1/install.sh --no-start root@10.0.0.1"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", partial(float, time.time() - 400 * 86_400))
        init(ours, ["1=10.0.0.1"])
    assert "has expired" in hosts.run(install, fails=True)
    certs.renew(ours)
    certs.revoke("node 1", ours)
    assert "is revoked" in hosts.run(install, fails=True)
    assert not list(hosts.root(1).glob("etc/comity*"))


def test_outdated_folder_undoes_no_change_to_the_backup(hosts: Hosts) -> None:
    def install(name: str, *, fails: bool = False) -> str:
        return hosts.run(f"{name}/backup/install.sh --no-start root@10.0.0.1", fails=fails)

    ours, copy, root = hosts.directory / "ours", hosts.directory / "copy", hosts.root(1)
    init(ours, ["1=10.0.0.1"], backup="/var/first")
    install("ours")
    # The last round changes only the nodes' addresses.
    for target, node in (("/var/second", ""), ("/var/first", ""), ("/var/first", "2=10.0.0.2")):
        shutil.copytree(ours, copy, dirs_exist_ok=True)
        if node:
            certs.issue(node, ours)
        init(ours, backup=target)
        output, before = install("ours"), contents(root)
        assert "lacks a change" in install("copy", fails=True)
        assert contents(root) == before
        assert f'target is "{target}"' in output

    init(copy, backup="/var/third")  # This folder is newer, but lacks node 2.
    assert "lacks a change" in install("copy", fails=True)
    (root / "etc/comity-backup/backup.env").unlink()
    assert "/var/third" in install("copy")


@pytest.mark.soak
def test_installer_finishes_after_being_killed_at_any_sync(hosts: Hosts) -> None:
    init(hosts.directory / "ours", ["1=10.0.0.1"])
    install, root = "ours/node-1/install.sh --no-start root@10.0.0.1", hosts.root(1)
    hosts.run(install)
    complete = contents(root)
    sync = root / "opt/sync"
    sync.write_text(
        '#!/bin/sh\nseen="$1 $(ls /etc/comity* /etc/systemd/system | cksum)"\n'
        'grep -qsxF "$seen" /run/seen || { echo "$seen" >>/run/seen; kill -9 $PPID; }\n'
    )
    sync.chmod(0o755)
    hosts.on(1, "mount --bind /opt/sync /usr/bin/sync")
    shutil.rmtree(root / "etc/comity-secrets")
    for name in ("etc/comity.toml", "etc/systemd/system/comity.service"):
        (root / name).unlink()
    while "status 137" in (output := hosts.run(f"{install} || echo status $?")):
        assert not hosts.on(1, "find /run -name master.key")
    assert "installed comity" in output
    hosts.on(1, "umount /usr/bin/sync")
    assert contents(root) == complete
