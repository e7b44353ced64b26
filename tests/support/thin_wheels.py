"""Wheels of comity that a test host installs offline, with the real pip, in about a second.

A thin wheel has the metadata and the `comity` script of a real one. In place of the code and the
dependencies, it has a .pth file that names read-only copies with byte code, which all hosts share. In the
same way, `python3.14 -m venv` on a host links to the tests' pip instead of unpacking and compiling its own.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import redis
from tests.releases.old_sources import ROOT, environment_of
from tests.support.host_image import PYTHON_PREFIX, write

SHARED = "/opt/shared"
"""Where a host has the copies. A service could not read them at their own paths below /root or /tmp."""
ENSUREPIP = f"""import pathlib, sys, sysconfig
pathlib.Path(sysconfig.get_path("purelib"), "pip.pth").write_text("{SHARED}/pip\\n")
script = pathlib.Path(sys.prefix, "bin/pip")
code = "from pip._internal.cli.main import main; raise SystemExit(main())"
script.write_text(f"#!{{sys.executable}}\\n{{code}}\\n")
script.chmod(0o755)
"""
# Importing compiles only what the services and commands use, which is about half of the source.
COMPILE = """import importlib, pkgutil, comity.cli, comity.server.driver, comity.backup.service
import pip._internal.commands.install, pip._internal.resolution.resolvelib.resolver, pip._internal.cli.main
for name in ("main", "serve", "backup", "status", "restore", "deploy"):
    if importlib.util.find_spec(f"comity.cli.{name}"):
        importlib.import_module(f"comity.cli.{name}")
"""


class Wheels:
    """Builds wheels in `directory`/wheels. `mounts` lists what a host must mount, as SOURCE:DESTINATION."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._shared = directory, directory / "shared"
        packages = Path(redis.__file__).parents[1]
        for name in ("checkout/src", "packages", "dependencies", "pip"):
            (self._shared / name).mkdir(parents=True)
        for each in packages.iterdir():
            if "comity" not in each.name:
                folder = "pip" if re.match(r"pip\b", each.name) else "dependencies"
                (self._shared / folder / each.name).symlink_to(f"../packages/{each.name}")
        write(self._shared / "ensurepip/__init__.py", "")
        write(self._shared / "ensurepip/__main__.py", ENSUREPIP)
        self.mounts = [
            *([] if PYTHON_PREFIX.is_relative_to("/usr") else [str(PYTHON_PREFIX)]),
            f"{self._shared}:{SHARED}",
            f"{ROOT}/src:{SHARED}/checkout/src",
            f"{packages}:{SHARED}/packages",
            f"{self._shared}/ensurepip:{Path(sysconfig.get_path('stdlib')).resolve()}/ensurepip",
        ]

    def build(self, release: str | None) -> Path:
        """Return the wheel of a release or the checkout. A release also gets the command comity-RELEASE."""
        name = release or "checkout"
        folder = self._directory / "wheels" / name
        if not folder.exists():
            source = self._unpack(release) if release else ROOT / "src"
            variables = {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
            subprocess.run([sys.executable, "-c", COMPILE], env=os.environ | variables, check=True)
            version = re.search(r'__version__ = "(.*)"', (source / "comity/version.py").read_text())[1]
            folder.mkdir(parents=True)
            _write_wheel(folder, version, f"{SHARED}/{name}/src\n{SHARED}/dependencies\n")
        return next(folder.glob("*.whl"))

    def _unpack(self, release: str) -> Path:
        source = shutil.copytree(environment_of(release)["PYTHONPATH"], self._shared / release / "src")
        command = shlex.join(["env", f"PYTHONPATH={source}", sys.executable, "-m", "comity"])
        write(self._directory / f"bin/comity-{release}", f'#!/bin/sh\nexec {command} "$@"\n', 0o755)
        return source


def _write_wheel(folder: Path, version: str, paths: str) -> None:
    info = f"comity-{version}.dist-info"
    files = {
        "comity.pth": paths,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: comity\nVersion: {version}\n"
        "Provides-Extra: backup\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[console_scripts]\ncomity = comity.cli.main:main\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(folder / f"comity-{version}-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
