"""Builds deploy/Dockerfile with buildah, on a base from debootstrap in place of the image that it names.

Packages come from this machine's Debian mirror and pip index, and Python from conda-forge. The base stays in
the cache directory.
"""

import json
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.containers import DEPLOY

PIP_SETTINGS = ("index-url", "trusted-host", "proxy")


def output_of(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def debian_mirror() -> str:
    """Return the mirror from which this machine's apt takes Debian's packages."""
    mirrors = output_of("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    assert mirrors, "apt knows no Debian mirror; run `apt-get update`"
    return mirrors[0]


def pip_configuration(certificates: str) -> str:
    """Return a pip.conf with this machine's index. pip lists the variables last, and they take priority."""
    listed = dict(re.findall(r"\.([\w-]+)='(.*)'", output_of(sys.executable, "-m", "pip", "config", "list")))
    settings = {name: listed[name] for name in PIP_SETTINGS if name in listed} | {"cert": certificates}
    return "[global]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items())


@dataclass
class BuiltImage:
    """A copy of the image's files, and the `config` of its OCI configuration."""

    root: Path
    config: dict


class Builder:
    """buildah with a store of its own in the cache directory."""

    def __init__(self, cache: Path) -> None:
        self.cache = cache = cache.resolve()
        store = ["--root", cache / "store", "--runroot", cache / "run"]
        self._command = ["buildah", "--storage-driver", "vfs", *store]

    def _buildah(self, *words: str | Path) -> str:
        return output_of(*self._command, *words)

    def _base(self) -> str:
        """Return the name of a minimal Debian with the Dockerfile's Python, which the first call creates."""
        ((python, release),) = re.findall(r"BASE=python:(.+)-slim-(.+)", (DEPLOY / "Dockerfile").read_text())
        name, root = f"localhost/debootstrap:{python}-{release}", self.cache / "base"
        if name not in self._buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
            shutil.rmtree(root, ignore_errors=True)
            debootstrap = ["debootstrap", "--variant=minbase", "--include=ca-certificates"]
            subprocess.run([*debootstrap, release, root, debian_mirror()], check=True)
            shutil.rmtree(root / "var/cache/apt")
            create = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", "--always-copy"]
            prefix = ["--prefix", root / "opt/python", "--relocate-prefix", "/opt/python"]
            subprocess.run([*create, *prefix, f"python={python}"], check=True)
            (root / "usr/local/bin/python3").symlink_to("/opt/python/bin/python3")
            container = self._buildah("from", "scratch")
            self._buildah("add", "--quiet", container, root, "/")
            self._buildah("commit", "--quiet", "--rm", container, name)
            shutil.rmtree(root)
        return name

    def _build(self) -> str:
        """Build the image and return its name. This machine's settings are mounted, and stay out of it."""
        name, pip_conf, certificates = "localhost/comity:test", self.cache / "pip.conf", "/run/machine.crt"
        pip_conf.write_text(pip_configuration(certificates))
        # The OCI format has no HEALTHCHECK. --layers is slow with vfs, which copies all files for each step.
        options = ["--isolation", "chroot", "--format", "docker", "--pull-never"]
        options += ["--volume", f"{pip_conf}:/etc/pip.conf:ro"]
        options += ["--volume", f"{ssl.get_default_verify_paths().cafile}:{certificates}:ro"]
        options += ["--build-arg", f"BASE={self._base()}", "--file", DEPLOY / "Dockerfile"]
        subprocess.run([*self._command, "build", *options, "--tag", name, DEPLOY.parent], check=True)
        self._buildah("rmi", "--prune")
        return name

    @contextmanager
    def image(self) -> Iterator[BuiltImage]:
        self.cache.mkdir(parents=True, exist_ok=True)
        name = self._build()
        config = json.loads(self._buildah("inspect", "--type", "image", name))["Docker"]["config"]
        container = self._buildah("from", "--pull-never", name)
        try:
            yield BuiltImage(Path(self._buildah("mount", container)), config)
        finally:
            self._buildah("rm", container)
