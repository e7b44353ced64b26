"""The installers of `comity init`, on hosts with real systemd."""

import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from tests.support.hosts import Hosts, can_run
from tests.support.runbooks import BY_HAND, commands
from tests.support.waiting import until

from comity.cli import certs
from comity.cli.init import init

pytestmark = pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo")
eventually = partial(until, retry_on=(AssertionError,), timeout_s=120, pause_s=1)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(tmp_path_factory.mktemp("hosts"), 1) as made:
        made.install(1, made.wheel())
        yield made


@pytest.fixture
def hosts(installed: Hosts) -> Iterator[Hosts]:
    yield installed
    installed.on(1, "rm -rf /etc/comity* /etc/systemd/system/comity* /var/lib/comity* /run/comity*")
    installed.run("rm -rf ours theirs copy")


@pytest.mark.soak
def test_manual_steps_deploy_a_cluster_with_a_backup_and_replace_a_node(tmp_path: Path) -> None:
    def follow(heading: str) -> None:
        for _, line in commands(BY_HAND, heading):
            if line.endswith("status"):
                eventually(line, partial(hosts.run, line))
            else:
                hosts.run(line, typed="secret")

    def as_shop(host: int, words: str) -> str:
        login = "--tls --cacert comity-secrets/ca.crt --user shop --pass secret"
        return hosts.run(f"redis-cli {login} -h 10.0.0.{host} {words}")

    with Hosts(tmp_path) as hosts:
        for host in hosts.numbers:
            hosts.install(host, hosts.wheel())
        hosts.placeholders["APP_PASSWORD"] = "secret"
        follow("Installing by hand")
        assert "OK" in as_shop(2, "SET orders:1 paid")

        process = hosts.process(1)
        hosts.on(3, "systemctl stop comity")
        follow("Replacing a node by hand")
        assert hosts.process(1) == process
        installed = (hosts.root(1) / "etc/comity-secrets/revoked.crl").read_bytes()
        assert len(x509.load_pem_x509_crl(installed)) == 1
        token = hosts.placeholders["TOKEN"].encode()
        assert not [path for path, data in hosts.files(4).items() if token in data]
        assert token not in (hosts.directory / "ssh.log").read_bytes()
        hosts.on(4, "systemctl stop comity")
        hosts.run("comity-secrets/node-4/install.sh root@10.0.0.4")
        eventually("node 4 serves", lambda: "paid" in as_shop(4, "GET orders:1"))

        hosts.run("comity backup stop")
        verify = f"comity backup verify {hosts.root(1)}/var/backups/comity"
        assert " 1 keys match" in hosts.run(
            f"{verify} --encryption-key file:comity-secrets/backup/backup.key"
        )


def test_installer_updates_certificates_but_keeps_what_belongs_to_the_host(hosts: Hosts) -> None:
    def install(folder: str, *, fails: bool = False) -> str:
        return hosts.run(f"{folder}/install.sh --no-start root@10.0.0.1", fails=fails)

    archive = "/var/a b'\"$(exit)`exit`%n\\"
    for name in ("ours", "theirs"):
        init(hosts.directory / name, ["1=10.0.0.1", "2=10.0.0.2"], backup=archive)
    certs.issue("4=10.0.0.4", hosts.directory / "ours")
    assert "comity member add 4" in hosts.run("ours/node-4/install.sh root@10.0.0.1", fails=True)
    bad_token = "ours/node-4/install.sh --join-token 'a b' root@10.0.0.1"
    assert "needs the token" in hosts.run(bad_token, fails=True)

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
    before = hosts.files(1)
    (secrets / "node.key").rename(secrets / "node.key.new")  # As after an interruption.
    for folder in ("node-1", "backup"):
        assert "another cluster" in install(f"theirs/{folder}", fails=True)
        assert "kept" in install(f"ours/{folder}")
    assert "is node 1, not node 2" in install("ours/node-2", fails=True)
    assert hosts.files(1) == before

    certs.issue("1001=10.0.0.1", hosts.directory / "ours")
    install("ours/node-1001")
    assert "is node 1001, not node 1" in install("ours/node-1", fails=True)
    changed = {path.name for path, data in hosts.files(1).items() if before.get(path) != data}
    assert changed == {"node.crt", "node.key", "installed-id", "revoked.crl"}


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
    certs.revoke("node 2", ours, offline=True)
    shutil.copy(ours / "revoked.crl", root / "etc/comity-secrets")  # The manual allows this too.
    before = hosts.files(1)
    assert "does not revoke" in install("copy", fails=True)
    certs.revoke("node 3", copy, offline=True)  # This list is newer and as long, but lacks node 2.
    assert "does not revoke" in install("copy", fails=True)
    assert hosts.files(1) == before

    install("ours")
    assert (root / "etc/comity-secrets/revoked.crl").stat().st_uid != 0
    certs.revoke("node 3", ours, offline=True)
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
    certs.revoke("node 1", ours, offline=True)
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
        output, before = install("ours"), hosts.files(1)
        assert "lacks a change" in install("copy", fails=True)
        assert hosts.files(1) == before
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
    complete = hosts.files(1)
    sync = root / "root/sync"
    sync.write_text(
        '#!/bin/sh\nseen="$1 $(ls /etc/comity* /etc/systemd/system | cksum)"\n'
        'grep -qsxF "$seen" /run/seen || { echo "$seen" >>/run/seen; kill -9 $PPID; }\n'
    )
    sync.chmod(0o755)
    hosts.on(1, "mount --bind /root/sync /usr/bin/sync")
    shutil.rmtree(root / "etc/comity-secrets")
    for name in ("etc/comity.toml", "etc/systemd/system/comity.service"):
        (root / name).unlink()
    while "status 137" in (output := hosts.run(f"{install} || echo status $?")):
        assert not hosts.on(1, "find /run -name master.key")
    assert "installed comity" in output
    hosts.on(1, "umount /usr/bin/sync")
    assert hosts.files(1) == complete


# It stands in for a TPM, which can decrypt only what it has encrypted.
FAKE_TPM = """#!/bin/sh -e
tpm=$(cat /etc/comity-tpm)
if [ "$1" = encrypt ]; then echo "$tpm"; base64; exit; fi
[ "$(head -n 1 "$3")" = "$tpm" ]
tail -n +2 "$3" | base64 -d
"""


def test_host_with_a_tpm_has_no_encryption_key_on_its_disk(hosts: Hosts) -> None:
    def install(folder: str, *, fails: bool = False) -> str:
        return hosts.run(f"ours/{folder}/install.sh --no-start root@10.0.0.1", fails=fails)

    def forget_keys() -> None:
        hosts.on(1, "systemctl stop comity; rm -r /run/comity-keys")

    init(hosts.directory / "ours", ["1=10.0.0.1"], backup="/var/archive")
    master, backup = (
        (hosts.directory / "ours" / each).read_text() for each in ("master.key", "backup/backup.key")
    )
    tpm, program = hosts.root(1) / "etc/comity-tpm", hosts.root(1) / "etc/comity-fake-tpm"
    tpm.write_text("first")
    program.write_text(FAKE_TPM)
    hosts.on(1, "chmod +x /etc/comity-fake-tpm && mount --bind /etc/comity-fake-tpm /usr/bin/systemd-creds")
    try:
        install("node-1")
        install("backup")
        assert (
            hosts.on(1, "cat /etc/comity-secrets/master.key /etc/comity-backup/backup.key") == master + backup
        )
        assert not hosts.on(1, f"grep -rlF -e {master.strip()} -e {backup.strip()} /etc /var/lib || :")

        forget_keys()
        hosts.on(1, "systemctl start comity && systemctl is-active comity")

        forget_keys()
        tpm.unlink()
        assert "repair the TPM" in install("node-1", fails=True)
        tpm.write_text("replaced")
        install("node-1")
        hosts.on(1, "test -L /etc/comity-secrets/master.key && systemctl start comity")
    finally:
        hosts.on(1, "systemctl stop comity; umount /usr/bin/systemd-creds")
        hosts.on(1, "systemctl disable unseal-comity unseal-comity-backup; rm /etc/systemd/system/unseal-*")
