"""The manual's steps for a leaked CA and for a replaced Python, on hosts with real systemd."""

import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.hosts import Hosts, can_run, wait_for_the_backup
from tests.support.runbooks import commands
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo")
INSTALL = "comity deploy install {} --package WHEEL --backup file:///var/backups/comity --yes"


def redis_cli(hosts, user, password, words):
    login = f"--tls --cacert comity-secrets/ca.crt --user {user} --pass {shlex.quote(password)}"
    return hosts.run(f"redis-cli -h 10.0.0.1 --no-auth-warning {login} {words}").strip()


@pytest.mark.soak
def test_steps_for_a_leaked_ca_keep_the_data_and_no_old_password(tmp_path):
    def passwords():
        files = {"admin": "admin.password", "backup": "backup/password"}
        return {user: (tmp_path / "comity-secrets" / at).read_text().strip() for user, at in files.items()}

    with ThreadPoolExecutor() as terminal, Hosts(tmp_path) as hosts:
        hosts.placeholders |= {"WHEEL": str(hosts.wheel()), "OLD_HOST": "10.0.0.4", "APP_PASSWORD": "renewed"}
        hosts.run(INSTALL.format("root@OLD_HOST"))
        old = passwords() | {"shop": "leaked", "planted": "leaked"}
        hosts.placeholders["OLD_PASSWORD"] = old["admin"]
        for user in ("shop", "planted"):
            hosts.run(f"comity cli ACL SETUSER {user} on '>leaked' '~*' +@all")
        hosts.run("comity cli SET orders:1 kept")
        (log := tmp_path / "import.log").touch()

        def follow(line):
            running = terminal.submit(hosts.run, f"{line} >{log}")
            until("the import follows", lambda: running.done() or "following" in log.read_text(), 120)
            return running

        for _, line in commands("tls.md", "A lost or leaked CA"):
            if line.startswith("comity import"):
                importing = follow(line)
            elif line.startswith("comity deploy"):
                hosts.run(line, typed="y\n", terminal=True)
            else:
                hosts.run(line)
        importing.result(120)

        for user, password in old.items():
            assert "WRONGPASS" in redis_cli(hosts, user, password, "PING")
        for user, password in passwords().items():
            assert redis_cli(hosts, user, password, "PING") == "PONG"
        assert redis_cli(hosts, "shop", "renewed", "GET orders:1") == "kept"
        assert not hosts.process(4)
        wait_for_the_backup(hosts)


@pytest.mark.soak
def test_tasks_rebuild_an_environment_whose_python_was_replaced(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        hosts.placeholders["WHEEL"] = str(hosts.wheel())
        hosts.run(INSTALL.format("root@10.0.0.1 root@10.0.0.2 root@10.0.0.3"))
        (folder,) = (hosts.root(1) / "opt/comity-releases").iterdir()
        others = hosts.process(2), hosts.process(3)
        for number, task in enumerate(("upgrade WHEEL", "install --package WHEEL")):
            hosts.on(1, "systemctl stop comity-backup comity")
            max(folder.glob("lib/python3.*")).rename(folder / f"lib/python2.{number}")
            for link in folder.glob("bin/python*"):
                link.unlink()
                link.symlink_to("/usr/bin/removed-python")
            hosts.on(1, "systemctl start --no-block comity comity-backup")
            hosts.run(f"comity deploy {task}")
            assert "healthy: 3 of 3" in hosts.run("comity status")
            assert (hosts.process(2), hosts.process(3)) == others
        assert not (folder.parent / "previous").exists()
