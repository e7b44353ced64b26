"""`comity deploy upgrade`, `rollback`, `undo` and `restore`, with interruptions, under real systemd."""

import json
import re
import shutil
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.releases.old_sources import LAST
from tests.support.hosts import Hosts, can_run, wait_for_the_backup
from tests.support.runbooks import commands
from tests.support.waiting import until
from tests.support.write_load import Load

import comity

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
]
RELEASE, RELEASE_VERSION = LAST, "0.9.0"
BACKUP = "file:///var/backups/comity"
MAX_PAUSE_S = 10


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path, 6) as made:
        yield made


def install_by_the_released_page(hosts: Hosts) -> None:
    """Node 3 has its program outside /opt/comity, and the backup has a host of its own."""
    wheel = hosts.wheel(RELEASE)
    for host in (1, 2, 4):
        hosts.install(host, wheel)
    shutil.copy(wheel, hosts.root(3) / "root")
    hosts.on(3, f"python3.14 -m venv /srv/kv && /srv/kv/bin/pip install -q ./{wheel.name}")
    hosts.on(3, "cp /srv/kv/bin/comity /usr/local/bin")
    hosts.run(f"comity-{RELEASE} init --at 1=10.0.0.1 --at 2=10.0.0.2 --at 3=10.0.0.3 --backup {BACKUP}")
    for host in (1, 2, 3):
        hosts.run(f"comity-secrets/node-{host}/install.sh root@10.0.0.{host}")
    hosts.run("comity-secrets/backup/install.sh root@10.0.0.4")
    nodes = "10.0.0.1:6379,10.0.0.2:6379,10.0.0.3:6379"
    hosts.run(f"export COMITY_CA=$PWD/comity-secrets/ca.crt COMITY_URL=rediss://admin:ADMIN_PASSWORD@{nodes}")
    until(
        "a recovery point", lambda: hosts.run("comity backup status"), retry_on=(AssertionError,), pause_s=1
    )


def versions(hosts: Hosts) -> list[str | None]:
    return [each["version"] for each in json.loads(hosts.run("comity upgrade status --json || :"))["nodes"]]


def faulty_wheel(hosts: Hosts, name: str, condition: str) -> Path:
    """Return a wheel of this checkout whose Python exits at its start under a condition."""
    good, path = hosts.wheel(), hosts.directory / name / hosts.wheel().name
    path.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(good) as source, zipfile.ZipFile(path, "w") as wheel:
        for each in source.namelist():
            fault = f"import os, sys; ({condition}) and os._exit(3)\n" * each.endswith(".pth")
            wheel.writestr(each, source.read(each) + fault.encode())
    return path


def load_on(hosts: Hosts) -> Load:
    return Load(hosts, hosts.placeholders["ADMIN_PASSWORD"], hosts.directory / "comity-secrets/ca.crt")


def values(hosts: Hosts, keys: str) -> list[str]:
    return re.findall(r"\bvalue-(\w+)", hosts.run(f"comity cli MGET {keys}"))


def node_processes(hosts: Hosts) -> list[int | None]:
    return [hosts.process(host) for host in (1, 2, 3)]


def survive_faulty_releases(hosts: Hosts) -> None:
    before = node_processes(hosts)
    wheel = faulty_wheel(hosts, "unusable", "os.getuid() != 0")
    hosts.run(f"comity deploy upgrade {wheel} --backup-host root@10.0.0.4", fails=True)
    assert node_processes(hosts) == before
    wheel = faulty_wheel(hosts, "crashing", "'serve' in sys.argv")
    assert "comity deploy rollback" in hosts.run(f"comity deploy upgrade {wheel}", fails=True)
    assert versions(hosts).count(RELEASE_VERSION) == 2
    hosts.run("comity deploy rollback")
    assert versions(hosts) == [RELEASE_VERSION] * 3


def upgrade_and_roll_back(hosts: Hosts) -> None:
    upgrade, before = f"comity deploy upgrade {hosts.wheel()}", node_processes(hosts)
    hosts.interrupt(upgrade, lambda _: node_processes(hosts) != before)
    hosts.run(upgrade)
    assert versions(hosts) == [comity.__version__] * 3
    hosts.run("comity-secrets/node-3/install.sh root@10.0.0.3")
    for host in (1, 3, 4):
        assert comity.__version__ in hosts.on(host, "comity --version")
    hosts.interrupt("comity deploy rollback", lambda output: "[2/" in output)
    hosts.run("comity deploy rollback")
    assert "restart" not in hosts.run("comity deploy rollback --dry-run")
    assert versions(hosts) == [RELEASE_VERSION] * 3
    assert RELEASE_VERSION in hosts.on(3, "comity --version")


def finalize(hosts: Hosts) -> None:
    upgrade = f"comity deploy upgrade {hosts.wheel()} --finalize"
    assert "--yes" in hosts.run(upgrade, fails=True)
    hosts.run(f"{upgrade} --yes")
    assert "is finalized" in hosts.run("comity deploy rollback", fails=True)


def undo_a_flush(hosts: Hosts) -> None:
    hosts.run("comity cli MSET a value-1 b value-2 && comity cli FLUSHALL && comity cli SET a value-later")
    undo = "comity deploy undo --backup-host root@10.0.0.4"
    assert "later write to replace" in hosts.run(undo, fails=True)
    assert values(hosts, "a b") == ["later"]
    hosts.interrupt(f"{undo} --yes", lambda output: "[1/" in output)
    hosts.run(f"{undo} --yes")
    assert values(hosts, "a b") == ["1", "2"]


def restore_from_the_backups_own_host(hosts: Hosts) -> None:
    wait_for_the_backup(hosts)
    before = node_processes(hosts)
    assert "begin at" in hosts.run("comity deploy restore --at '1d ago' --yes", fails=True)
    assert node_processes(hosts) == before
    hosts.interrupt("comity deploy restore --yes", lambda output: "the old data of 10.0.0.1" in output)
    assert "--yes" in hosts.run("comity deploy restore", fails=True)
    assert re.search(r"default: (\S+) restored, \1 now", hosts.run("comity deploy restore --yes"))
    assert values(hosts, "a b") == ["1", "2"]
    assert "/restored-" in hosts.run("comity backup status")
    assert list(hosts.root(2).glob("var/lib/comity.before-restore-*/wal"))
    assert hosts.placeholders["ADMIN_PASSWORD"] not in (hosts.directory / "ssh.log").read_text()


def restore_a_rebuilt_cluster_to_a_time(hosts: Hosts) -> None:
    hosts.run("comity deploy rebuild 1 --force --yes --ssh-user operator")
    hosts.run("comity keyspace create orders --shards 2 && comity cli SET orders:1 value-paid")
    hosts.run('comity cli --url "$COMITY_URL/1" SET other 1')
    restore = f"comity deploy restore --at {wait_for_the_backup(hosts)} --yes"
    hosts.run("comity cli DEL orders:1")
    hosts.interrupt(restore, lambda output: "] let node" in output)
    hosts.run("comity cli SET accepted value-since")
    assert "move" not in hosts.run(restore).partition("[1/")[0]
    assert "has finished already" in hosts.run(restore)
    assert values(hosts, "orders:1 accepted") == ["paid", "since"]


def restore_onto_new_hosts(hosts: Hosts) -> None:
    """The first node is on a blank host with a copy of the backup. Its data directory is a mount point."""
    hosts.power_off(2)
    hosts.power_off(4)
    hosts.on(5, "mkdir /var/lib/comity && mount -t tmpfs disk /var/lib/comity")
    shutil.copytree(hosts.root(4) / "var/backups", hosts.root(5) / "var/backups")
    hosts.run(
        f"comity deploy restore root@10.0.0.1 root@10.0.0.5 root@10.0.0.6 --package {hosts.wheel()} --yes"
    )
    assert values(hosts, "orders:1 accepted") == ["paid", "since"]
    assert [each["node"] for each in json.loads(hosts.run("comity member list --json"))] == [1, 4, 5]
    assert hosts.process(3) is None
    hosts.run("comity backup status")


def restore_from_a_bucket(hosts: Hosts) -> None:
    """The bucket is a moto server on the administration machine."""
    settings = "AWS_ENDPOINT_URL=http://10.0.0.100:9000\nAWS_REGION=us-east-1\nBACKUP_OPTIONS=--keep 30d\n"
    keys = "AWS_ACCESS_KEY_ID=dummy\nAWS_SECRET_ACCESS_KEY=dummy-secret\n"
    # The S3 client needs some trusted certificate, and a test host has none.
    (hosts.directory / "bucket.env").write_text(f"{settings}{keys}SSL_CERT_FILE=/etc/comity-backup/ca.crt\n")
    hosts.run(f"{sys.executable} -m moto.server -H 10.0.0.100 -p 9000 >/dev/null 2>&1 &")
    hosts.run("curl -sf --retry 60 --retry-connrefused --retry-delay 1 -X PUT http://10.0.0.100:9000/backups")
    hosts.run("comity backup stop && comity deploy install --backup s3://backups/kv --backup-env bucket.env")
    hosts.on(5, "rm /etc/comity-backup.env")
    hosts.run("comity deploy restore --yes")
    hosts.run("comity cli FLUSHALL && comity deploy undo --yes")
    assert values(hosts, "orders:1 accepted") == ["paid", "since"]
    assert "s3://backups/kv/restored-" in hosts.run("comity backup status")
    assert "dummy-secret" not in (hosts.directory / "ssh.log").read_text()


def follow(hosts: Hosts, page: str, heading: str) -> None:
    hosts.placeholders["WHEEL"] = str(hosts.wheel())
    for machine, line in commands(page, heading):
        typed = f"{line} --yes" if line.startswith("comity recover") else line
        hosts.on(machine, typed) if machine else hosts.run(typed)


def restore_by_hand(hosts: Hosts) -> None:
    wait_for_the_backup(hosts)
    hosts.placeholders["ADMIN_PASSWORD"] = hosts.run("cat comity-secrets/admin.password").strip()
    hosts.on(1, "systemctl disable --now comity-backup && cp /etc/comity-backup/backup.key .")
    for host in (1, 2, 3):
        hosts.on(host, "systemctl disable --now comity && mkdir old && mv /var/lib/comity/* old")
    follow(hosts, "../reference/deploy.md", "Restoring by hand")
    hosts.run("export COMITY_URL=")
    assert values(hosts, "a") == ["1"]


def recover_by_the_page(hosts: Hosts) -> None:
    hosts.power_off(2)
    hosts.power_off(3)
    follow(hosts, "disaster-recovery.md", "Recovering from a survivor")
    assert values(hosts, "a") == ["1"]
    hosts.run("comity backup status")


def repeat_finished_tasks(hosts: Hosts) -> None:
    assert "put comity" not in hosts.run(f"comity deploy install --package {hosts.wheel()} --dry-run")
    hosts.run("comity cli FLUSHALL && comity deploy undo --yes && comity cli SET b value-later")
    assert "nothing was changed" in hosts.run("comity deploy undo --yes")
    assert values(hosts, "a b") == ["1", "later"]


def test_released_cluster_is_upgraded_rolled_back_and_finalized_under_load(hosts: Hosts) -> None:
    install_by_the_released_page(hosts)
    with load_on(hosts) as load, load.measuring() as pause:
        survive_faulty_releases(hosts)
        upgrade_and_roll_back(hosts)
        finalize(hosts)
    assert pause.longest_s < MAX_PAUSE_S
    assert not load.lost()


def test_flush_is_undone_and_the_cluster_is_restored(hosts: Hosts) -> None:
    install_by_the_released_page(hosts)
    undo_a_flush(hosts)
    restore_from_the_backups_own_host(hosts)
    restore_a_rebuilt_cluster_to_a_time(hosts)
    restore_onto_new_hosts(hosts)
    restore_from_a_bucket(hosts)


def test_manual_procedures_work_on_an_installed_cluster(hosts: Hosts) -> None:
    nodes = "root@10.0.0.1 root@10.0.0.2 root@10.0.0.3"
    hosts.run(f"comity deploy install {nodes} --package {hosts.wheel()} --backup {BACKUP} --yes")
    hosts.run("comity cli SET a value-1")
    restore_by_hand(hosts)
    recover_by_the_page(hosts)
    repeat_finished_tasks(hosts)
