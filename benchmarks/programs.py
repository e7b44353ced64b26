"""Finds the programs that the benchmarks need, and installs missing ones into a cache without root."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

ROOT = Path(__file__).parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "comity-benchmarks"
ETCDLOAD_SOURCE = Path(__file__).parent / "etcdload" / "main.go"
DEBIAN_GO_LIBRARIES = Path("/usr/share/gocode")
CONDA_CLIENTS = ("micromamba", "mamba", "conda")
BULLMQ_PACKAGES = ("bullmq@6", "ioredis@6")
PYTHON_FRAMEWORKS = ("celery[redis]==5.6.*", "django==5.2.*")
PIP_INSTALL = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")


class NotInstalled(RuntimeError):
    """A required program is not installed. The message says how to install it."""


def cached(name: str, install: Callable[[Path], object]) -> Path:
    """Return a folder of the cache, after calling `install` on it unless an earlier call succeeded."""
    folder = CACHE / name
    marker = folder / "installed"
    if not marker.exists():
        shutil.rmtree(folder, ignore_errors=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        install(folder)
        marker.touch()
    return folder


def _run(what: str, *command: str | Path, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> bytes:
    """Run one step of the installation of `what` and return its output, or raise `NotInstalled`."""
    try:
        done = subprocess.run(command, input=stdin, env=env, capture_output=True, check=False, timeout=900)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NotInstalled(f"{what}: {error}") from None
    if done.returncode:
        raise NotInstalled(f"{what}: {(done.stderr or done.stdout).decode(errors='replace').strip()[-500:]}")
    return done.stdout


def conda_program(program: str, package: str) -> str:
    """Return the path of a program. If it is not on PATH, install its package from conda-forge."""
    if found := shutil.which(program):
        return found

    def install(folder: Path) -> None:
        client = next(filter(None, map(shutil.which, CONDA_CLIENTS)), None)
        if client is None:
            raise NotInstalled(
                f"{program} (put it on PATH, or install micromamba to get it from conda-forge)"
            )
        options = ("--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix", folder)
        _run(f"{package} (conda-forge)", client, "create", *options, package)

    return str(cached(package, install) / "bin" / program)


def python_package(requirement: str) -> Path:
    """Return a folder for PYTHONPATH with one pinned package, without its dependencies."""
    return cached(
        requirement.replace("==", "-"),
        lambda folder: _run(
            f"{requirement} (PyPI)", *PIP_INSTALL, "--no-deps", "--target", folder, requirement
        ),
    )


def python_frameworks() -> Path:
    """Return a folder for PYTHONPATH with Celery, Django and their dependencies."""
    return cached(
        re.sub(r"\W+", "-", " ".join((*PYTHON_FRAMEWORKS, sys.implementation.cache_tag))),
        lambda folder: _run("Celery and Django (PyPI)", *PIP_INSTALL, "--target", folder, *PYTHON_FRAMEWORKS),
    )


def bullmq_folder() -> Path:
    """Return a folder in which Node.js programs can import BullMQ."""
    if shutil.which("node") is None:
        raise NotInstalled("Node.js, to run BullMQ (Debian: npm)")
    return cached(
        "-".join(BULLMQ_PACKAGES),
        lambda folder: _run("BullMQ (Debian: npm)", "npm", "install", "--prefix", folder, *BULLMQ_PACKAGES),
    )


def resolve_commit(commit: str) -> str:
    """Return the full hash of a commit of this repository."""
    command = ("git", "-C", ROOT, "rev-parse", "--verify", "--end-of-options", f"{commit}^{{commit}}")
    return _run(f"commit {commit} (it must be in this clone's history)", *command).decode().strip()


def commit_folder(commit: str) -> Path:
    """Return a folder with a commit's sources in src/ and its locked dependencies in packages/."""
    full, what = resolve_commit(commit), f"commit {commit}"

    def install(folder: Path) -> None:
        archive = _run(what, "git", "-C", ROOT, "archive", full, "src", "requirements.lock")
        folder.mkdir()
        _run(what, "tar", "-x", "-C", folder, stdin=archive)
        lock = folder / "requirements.lock"
        _run(what, *PIP_INSTALL, "--no-deps", "--target", folder / "packages", "-r", lock)

    return cached(f"comity-{full}-{sys.implementation.cache_tag}", install)


def etcdload_program() -> Path:
    """Return the path of etcd's load generator, which is built once for each version of its source."""
    source = ETCDLOAD_SOURCE.read_bytes()

    def build(folder: Path) -> None:
        if shutil.which("go") is None:
            raise NotInstalled("go, to build etcd's load generator (Debian: golang-go)")
        if not (DEBIAN_GO_LIBRARIES / "src/go.etcd.io/etcd/clientv3").is_dir():
            raise NotInstalled("etcd's Go client (Debian: golang-etcd-server-dev)")
        (folder / "src" / "etcdload").mkdir(parents=True)
        (folder / "src" / "etcdload" / "main.go").write_bytes(source)
        env = os.environ | {"GO111MODULE": "off", "GOPATH": f"{folder}:{DEBIAN_GO_LIBRARIES}"}
        _run("etcd's load generator", "go", "build", "-o", folder / "etcdload", "etcdload", env=env)

    return cached(f"etcdload-{hashlib.sha256(source).hexdigest()[:12]}", build) / "etcdload"


def slow_reads_library(folder: Path, delay_us: int) -> Path:
    """Build the library for LD_PRELOAD that delays disk reads, and return its path."""
    source, library = Path(__file__).with_name("slow_reads.c"), folder / "slow_reads.so"
    _run("a C compiler", "cc", "-shared", "-fPIC", f"-DDELAY_US={delay_us}", source, "-o", library)
    return library
