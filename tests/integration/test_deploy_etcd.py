"""The etcd fronts under real systemd, turned on for an existing cluster."""

import shutil

import pytest
from tests.support.hosts import Hosts, can_run, wait_for_the_backup
from tests.support.waiting import until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
    pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed"),
]
FRONT = "comity-etcd"


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path, 3) as made:
        yield made


def etcdctl(hosts: Hosts, host: int, words: str) -> str:
    login = '--cacert comity-secrets/ca.crt --user "admin:$(cat comity-secrets/admin.password)"'
    return hosts.run(f"etcdctl --endpoints https://10.0.0.{host}:2379 {login} --dial-timeout 30s {words}")


def test_fronts_serve_are_watched_and_follow_restart_renewal_restore_and_uninstall(hosts):
    options = f"--package {hosts.wheel()} --backup file:///var/backups/comity --yes"
    hosts.run(f"comity deploy install root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 {options}")
    assert "https://10.0.0.3:2379" in hosts.run("comity deploy install --etcd")
    etcdctl(hosts, 1, "put key value")
    assert "value" in etcdctl(hosts, 2, "get key")
    hosts.on(1, f"setpriv --reuid {FRONT} --regid {FRONT} --init-groups ls /etc/comity-secrets", fails=True)

    hosts.on(3, f"systemctl stop {FRONT}")
    until("a problem", lambda: "no working etcd front" in hosts.run("comity status || true"), pause_s=4)
    before = hosts.process(2, FRONT)
    hosts.run("comity deploy restart --on 2 --yes")
    assert hosts.process(2, FRONT) not in (None, before)

    certificate = hosts.root(2) / "etc/comity-etcd/node.crt"
    old = certificate.read_text()
    hosts.run("comity deploy renew --within 10000 --yes")
    assert old != certificate.read_text() == (hosts.root(2) / "etc/comity-secrets/node.crt").read_text()

    wait_for_the_backup(hosts)
    hosts.run("comity deploy restore --yes")
    assert "value" in etcdctl(hosts, 3, "get key")
    hosts.run("comity deploy uninstall --yes")
    for host in hosts.numbers:
        assert hosts.process(host, FRONT) is None
        assert not (hosts.root(host) / "etc/comity-etcd").exists()
