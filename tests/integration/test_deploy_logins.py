"""`comity deploy` behind real login shells and a real sshd. The host is this machine."""

import io
import os
import random
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.host_image import create_keys, write
from tests.support.waiting import until

from comity.ops.deploy import login_shell, ssh
from comity.ops.deploy.deployment import Deployment, NewHost
from comity.ops.deploy.host import Host, HostError, HostUnreachableError
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.ops.hosts.rendering import write_installer

pytestmark = pytest.mark.no_processes
HOST = Host("operator@127.0.0.1")
GREET = r"seq 20000; printf 'hello\0'; seq 20000 >&2; printf hello >&2"
AWKWARD = ["", "a\nb\n", "it's !1 \\\\ \\n \\c \\' %s $HOME `id` {a,b} * ~ \"é\"\\"]


def require(program: str) -> str:
    return shutil.which(program) or pytest.skip(f"{program} is not installed")


@pytest.fixture
def stand_in(tmp_path, monkeypatch):
    """Return a function that puts a script first on the PATH."""

    def put(name: str, script: str) -> None:
        write(tmp_path / "bin" / name, f"#!/bin/sh\n{script}\n", 0o755)

    put("id", "echo 1000")
    put("sudo", 'shift; exec "$@"')
    put("flock", 'shift 2; exec "$@"')
    (tmp_path / "bin/python3").symlink_to(os.path.realpath(sys.executable))
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    yield put
    ssh.address_of.cache_clear()
    ssh._settings_of.cache_clear()


@pytest.fixture(params=["sh", "bash", "tcsh", "fish", "zsh"])
def login(request, stand_in):
    """A login that greets before and after, on both streams, and loses the exit code."""
    shell = require(request.param)
    stand_in("ssh", f'[ "$1" != -G ] || exit; for last; do :; done; {GREET}; {shell} -c "$last"; {GREET}')


@pytest.mark.usefixtures("login")
def test_login_changes_no_script_argument_output_or_error(tmp_path):
    script = '# It\'s a comment!\nif ! false; then\n  printf \'%s|\' "$@" "$SECRET"\nfi\ncat'
    found = HOST.run(script, *AWKWARD, stdin=b"input", secrets={"SECRET": AWKWARD[2]})
    assert found.split("|") == [*AWKWARD, AWKWARD[2], "input"]
    with pytest.raises(HostError, match=r"^on 127.0.0.1: the reason$"):
        HOST.run("echo the reason >&2; exit 255")
    data = random.Random(1).randbytes(300_000)
    (tmp_path / "data").write_bytes(data)
    with HOST.session('printf "go? "; read -r _; cat "$1"', str(tmp_path / "data")) as (keyboard, screen):
        assert screen.read(100) == b"go? "
        keyboard.write(b"y\n")
        assert screen.read() == data
    with pytest.raises(HostError, match=r"exit code 3$"), HOST.session("echo unread; exit 3"):
        pass


@pytest.mark.usefixtures("login")
def test_installer_arrives_through_any_login(tmp_path, stand_in):
    """It stops at its check for root, because the stand-in for `id` never reports that."""
    stand_in("mktemp", f"mkdir {tmp_path}/copy; echo {tmp_path}/copy")
    for name in ("backup.env", "backup.key", "ca.crt", "comity-backup.service"):
        write(tmp_path / "folder" / name, "")
    write_installer(tmp_path / "folder", BACKUP_SERVICE, "backup")
    with pytest.raises(HostError, match=r"^on 127.0.0.1: install.sh: run this as root.*HOST\]$"):
        HOST.install(tmp_path / "folder", join_token="1.ab")
    by_hand = subprocess.run(
        [tmp_path / "folder/install.sh", "--join-token", "1.ab", HOST.destination],
        capture_output=True,
        check=False,
    )
    assert b"install.sh: run this as root" in by_hand.stderr
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize(
    ("script", "kind", "message"),
    [
        ("echo log in as debian", HostError, "log in as debian"),
        ("echo refused >&2; exit 255", HostUnreachableError, "refused"),
        (f"{GREET}; echo sudo: no >&2; {GREET}; exit 1", HostError, "sudo: no; log in as root"),
    ],
)
def test_login_that_runs_nothing_is_an_error(stand_in, script, kind, message):
    stand_in("ssh", script)
    with pytest.raises(HostError, match=message) as caught:
        HOST.read("/missing")
    assert caught.type is kind
    with pytest.raises(kind), HOST.listening("127.0.0.1", []):
        pytest.fail("nothing listens")


def test_output_is_the_same_however_it_is_split():
    marker, rng = login_shell.MARKER, random.Random(1)
    for _ in range(500):
        before, data, after = (b"".join(rng.choices([b"x", marker[:1], marker[:-1]], k=3)) for _ in range(3))
        stream = io.BytesIO(before + marker + data + marker + b"17." + after)
        output = login_shell.Output(SimpleNamespace(read=lambda _, s=stream: s.read(rng.randint(1, 50))))
        assert b"".join(iter(lambda o=output: o.read(rng.randint(1, 50)), b"")) == data
        assert login_shell.exit_code_in(output.unread + stream.read()) == 17


def test_alias_gives_the_address_and_stays_the_login(tmp_path, stand_in, monkeypatch):
    def resolve(name, _):
        if name != "in-dns":
            raise socket.gaierror

    write(tmp_path / "config", "Host db_1 in-dns 10.0.0.9\nHostName 10.0.0.1\n")
    stand_in("ssh", f'exec {require("ssh")} -F {tmp_path}/config "$@"')
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert NewHost.parse("db_1,kv.example") == NewHost(Host("db_1"), ("10.0.0.1", "kv.example"))
    assert str(Host("db_1")) == str(Host("root@10.0.0.1"))
    for name in ("in-dns", "10.0.0.9", "unknown"):
        assert NewHost.parse(f"root@{name}").address == name
    write(tmp_path / "ssh.json", '{"nodes": {"10.0.0.1": "db_1"}, "backup": "db_1"}')
    logins = Deployment(tmp_path, print, 1, "operator").logins
    assert logins.nodes["10.0.0.1"] == logins.backup == "operator@db_1"


@pytest.mark.parametrize("ending", ["pass", "os.kill(os.getpid(), 9)"])
def test_process_logs_in_once_and_logs_out_when_it_ends(tmp_path, stand_in, ending):
    if os.getuid():
        pytest.skip("needs root")
    create_keys(keys := tmp_path / "keys")
    write(keys / "sshd", f"HostKey {keys}/host\nAuthorizedKeysFile {keys}/login.pub\nStrictModes no\n")
    serve = f"mount -t tmpfs none /run; mkdir /run/sshd; mount --bind {keys}/passwd /etc/passwd"
    write(keys / "passwd", f"root::0:0::{tmp_path}:/bin/sh\nsshd:*:99:99::/:/bin/false\n")
    serve += f"; echo $$ >>{tmp_path}/logins; exec {require('sshd')} -i -f {keys}/sshd"
    stand_in("serve", f"exec unshare --mount sh -ec '{serve}'")
    with (keys / "config").open("a") as config:
        config.write("ProxyCommand serve\nRemoteCommand tmux\nRequestTTY force\n")
    stand_in("ssh", f'exec {require("ssh")} -F {keys}/config "$@"')
    program = f"""import os
from comity.ops.deploy.host import Host
host = Host("root@127.0.0.1")
with host.session("cat"):
    print(host.run("echo 1") + Host("127.0.0.1").run("echo 2"), flush=True)
{ending}"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["1", "2"], done.stderr
    (sshd,) = (tmp_path / "logins").read_text().split()
    until("the logout", lambda: not Path(f"/proc/{sshd}/cwd").exists())
