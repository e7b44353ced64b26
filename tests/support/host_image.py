"""The disk of a test host: the least that boots systemd and sshd with this machine's /usr."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

PYTHON_PREFIX = Path(sys.base_prefix).resolve()
"""A host's python3.14 is that of the tests, because they share compiled dependencies."""
PATH = f"/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin:{PYTHON_PREFIX}/bin"
"""A host's python3 is the system's, which may be older, unless the system has none."""
UNNEEDED_UNITS = (
    "console-getty.service",
    "dev-hugepages.mount",
    "getty-static.service",
    "ldconfig.service",
    "sys-fs-fuse-connections.mount",
    "systemd-firstboot.service",
    "systemd-journal-catalog-update.service",
    "systemd-logind.service",
    "timers.target",
)
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/bash\noperator:x:1000:1000::/home/operator:/bin/bash\n"
    "sshd:x:100:65534::/run/sshd:/usr/sbin/nologin\n",
    "etc/group": "root:x:0:\noperator:x:1000:\nnogroup:x:65534:\n",
    "etc/shadow": "root:*:1::::::\noperator:*:1::::::\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\nhosts: files\n",
    "etc/pam.d/other": "".join(f"{kind} required pam_permit.so\n" for kind in ("auth", "account", "session")),
    "etc/sudoers": f'Defaults secure_path="{PATH}"\nroot ALL=(ALL) ALL\noperator ALL=(ALL) NOPASSWD: ALL\n',
    "etc/pip.conf": "[global]\nno-index = true\ndisable-pip-version-check = true\n",
    "etc/ssh/sshd_config": "HostKey /etc/ssh/host\nAuthorizedKeysFile /etc/ssh/login.pub\nStrictModes no\n"
    f"PasswordAuthentication no\nSetEnv PATH={PATH}\n",
    "etc/systemd/system/ssh.service": "[Service]\nExecStart=/opt/sshd -D\nRuntimeDirectory=sshd\n",
}


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def create_keys(keys: Path) -> None:
    """Write the SSH keys, and a client configuration that uses no other."""
    keys.mkdir()
    for name in ("host", "login"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / name], check=True)
    write(keys / "known_hosts", f"* {(keys / 'host.pub').read_text()}")
    settings = f'IdentityFile "{keys}/login"\nUserKnownHostsFile "{keys}/known_hosts"\n'
    # The default key exchange costs ten times as much CPU.
    write(keys / "config", f"{settings}IdentitiesOnly yes\nKexAlgorithms curve25519-sha256\n")


def create(root: Path, keys: Path) -> None:
    """Write a new host's disk."""
    for name in (
        "usr",
        "opt/local-bin",
        "root",
        "home/operator",
        "var/lib",
        "etc/systemd/system/multi-user.target.wants",
    ):
        (root / name).mkdir(parents=True)
    os.chown(root / "home/operator", 1000, 1000)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "opt/local-bin/python3.14").symlink_to(Path(sys.executable).resolve())
    own = {"etc/machine-id": f"{os.urandom(16).hex()}\n", "etc/hosts": f"127.0.0.1 localhost {root.name}\n"}
    for name, text in (FILES | own).items():
        write(root / name, text)
    for name in ("/etc/os-release", "/etc/ld.so.cache"):
        shutil.copy(name, root / "etc")
    shutil.copytree("/etc/alternatives", root / "etc/alternatives", symlinks=True)  # For awk and which.
    shutil.copy(shutil.which("sshd"), root / "opt/sshd")
    for name in ("host", "login.pub"):
        shutil.copy(keys / name, root / "etc/ssh")
    units = root / "etc/systemd/system"
    (units / "multi-user.target.wants/ssh.service").symlink_to("../ssh.service")
    for name in UNNEEDED_UNITS:
        (units / name).symlink_to("/dev/null")
