"""Puts releases of comity on a host, and selects the one that its services run.

/opt/comity-releases/VERSION-DIGEST/   a virtual environment for each wheel
/opt/comity-releases/previous          the program to which a rollback returns
/opt/comity/bin/comity                 a link to the selected program; the units and the installers name it
/usr/local/bin/comity                  a link to that link

A switch replaces only the link. No environment that works is ever changed or moved, not even one that was
created by hand in /opt/comity, because a running process imports modules long after its start.
"""

import hashlib
import io
import re
import tarfile
import zipfile
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

import msgspec

from comity.ops.deploy.host import Host, HostError
from comity.ops.deploy.plan import Report, refuse
from comity.ops.hosts.layout import NODE_SERVICE, PROGRAM_DIRECTORY, Service

RELEASES_DIRECTORY = "/opt/comity-releases"
RELEASE_BYTES = 512 << 20
"""The free space that pip needs for a release and its dependencies."""
_PRINT_CONTENTS = """import importlib.metadata as m, importlib.util as u, json
plugins = {p.dist.name for g in ("comity.protocols", "comity.engines") for p in m.entry_points(group=g)}
extras = [extra for extra, name in (("etcd", "aetcd"), ("postgresql", "psycopg")) if u.find_spec(name)]
print(json.dumps(dict(known, extras=extras, plugins=sorted(plugins - {"comity"}))))"""
DESCRIBE = f"""import comity
from comity.formats import versions
known = dict(version=comity.__version__, format=versions.SUPPORTED.newest)
known["floor"] = getattr(versions, "FLOOR", 0)
{_PRINT_CONTENTS}"""
"""Prints `Contents`. It runs in other releases, so the names that it imports must stay."""
DESCRIBE_FILES = f"""import glob, importlib.metadata, sys
sys.path += glob.glob(sys.argv[1] + "/lib*/python*/site-packages")
known = dict(version=importlib.metadata.version("comity"))
{_PRINT_CONTENTS}"""
"""Prints `Contents`, without the format, of an environment whose own Python does not run."""
CONSTRAINTS = "comity/constraints.txt"
"""The file in a wheel that lists the versions with which it was tested."""

_WHEEL_NAME = re.compile(r"comity-([0-9][A-Za-z0-9.+_]*)-[A-Za-z0-9._-]+\.whl")


class Contents(msgspec.Struct, frozen=True):
    """What an environment has. `format` is the newest cluster format version that it reads."""

    version: str = ""
    format: int = 0
    extras: tuple[str, ...] = ()
    """The extras for external backends and the etcd front."""
    plugins: tuple[str, ...] = ()
    """The packages that add protocols or backends."""
    floor: int = 0
    """The oldest format in which its nodes run."""


UNKNOWN = Contents()


@dataclass(frozen=True)
class Release:
    """A wheel of comity. With `dependencies`, a host needs no package index."""

    wheel: Path
    version: str
    digest: str
    dependencies: tuple[Path, ...] = ()

    @classmethod
    def at(cls, path: Path) -> Release:
        """Read a wheel, or a folder with it and those of its dependencies. Raises `CommandError`."""
        if not path.exists():
            refuse(f"{path} does not exist; build a wheel with make dist", 2)
        wheels = sorted(path.glob("*.whl")) if path.is_dir() else [path]
        own = [(each, found[1]) for each in wheels if (found := _WHEEL_NAME.fullmatch(each.name))]
        if len(own) != 1:
            refuse(f"{path} must be a wheel named comity-VERSION-*.whl, or a folder with exactly one", 2)
        for each in wheels:
            if not zipfile.is_zipfile(each):
                refuse(f"{each} is damaged, or is not a wheel", 2)
        (wheel, version), *_ = own
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()[:12]
        return cls(wheel, version, digest, tuple(each for each in wheels if each != wheel))

    def __str__(self) -> str:
        return f"comity {self.version}"

    def constraints(self) -> bytes:
        """Read its `CONSTRAINTS`, if it has any."""
        with zipfile.ZipFile(self.wheel) as wheel:
            return wheel.read(CONSTRAINTS) if CONSTRAINTS in wheel.namelist() else b""

    @property
    def folder(self) -> str:
        """Its virtual environment on a host."""
        return f"{RELEASES_DIRECTORY}/{self.version}-{self.digest}"

    @property
    def program(self) -> str:
        """Its `comity` on a host."""
        return f"{self.folder}/bin/comity"


class Previous(NamedTuple):
    """The program that was selected before an upgrade, and the newest format that it reads."""

    version: str
    format: int
    program: str


@dataclass(frozen=True, kw_only=True)
class Programs:
    """The programs of a host."""

    selected: str = ""
    """The real path of the program that a service would start, or "" if there is none."""
    contents: Contents = UNKNOWN
    """The environment of `selected`. It is empty if that cannot be inspected, as with a wrapper script."""
    previous: Previous | None = None
    interpreters: tuple[tuple[str, str], ...] = ()
    """The name and the Python of each running service."""
    override: str = ""
    """A drop-in file that makes a service run another program."""
    has_release: bool = False
    must_rebuild: bool = False
    """Whether the host has the surveyed release, but no longer the Python for which it was installed."""
    lacks_python: bool = False
    """Whether the host has no Python with which the surveyed release could be installed."""
    free_bytes: int = 0

    @property
    def is_by_hand(self) -> bool:
        """Whether `selected` is not one of the releases that `put` has installed."""
        return not _release_of(self.selected)

    def is_running(self, service: Service) -> bool:
        """Return whether a service has a process."""
        return service.name in dict(self.interpreters)

    def runs(self, service: Service, program: str) -> bool:
        """Return whether a service runs this program, and would do so after a restart."""
        python = dict(self.interpreters).get(service.name)
        return python is not None and _release_of(python) == _release_of(program) and self.selects(program)

    def selects(self, program: str) -> bool:
        """Return whether a service would start this program."""
        is_named = self.selected.removesuffix(".original") == program.removesuffix(".original")
        return is_named and not self.must_rebuild


def _release_of(path: str) -> str:
    """Return the name of the release that has this file, or "" for a program that was installed by hand."""
    _, is_release, rest = path.partition(f"{Path(RELEASES_DIRECTORY).name}/")
    return rest.partition("/")[0] if is_release else ""


def survey(host: Host, release: Release | None = None) -> Programs:
    """Read a host's programs. Raises `HostError`, as do the functions below."""
    output = _call(host, "survey", release.folder if release else "", DESCRIBE, DESCRIBE_FILES)
    found = {name: value for name, _, value in (line.partition("=") for line in output.splitlines()) if value}
    previous = re.fullmatch(r"(\S+) (\d+) (.+)", found.get("previous", ""))
    return Programs(
        selected=found.get("selected", ""),
        contents=msgspec.json.decode(found.get("contents", "{}"), type=Contents),
        previous=Previous(previous[1], int(previous[2]), previous[3]) if previous else None,
        interpreters=tuple(each for each in found.items() if each[0].startswith(NODE_SERVICE.name)),
        override=found.get("override", ""),
        has_release="has_release" in found,
        must_rebuild="must_rebuild" in found,
        lacks_python="lacks_python" in found,
        free_bytes=int(found.get("free", 0)) << 10,
    )


def check(host: Host, found: Programs, release: Release | None = None) -> None:
    """Refuse if a switch would have no effect on the host, or if the release could not be installed."""
    if found.override:
        refuse(f"{found.override} on {host} names a program; make it start {PROGRAM_DIRECTORY}/comity")
    if release is None or found.has_release:
        return
    if found.lacks_python:
        refuse(
            f"{host} has no Python 3.14 for {release}; install one with its venv module outside /home and "
            "/root, and put python3.14 on root's PATH, as in /usr/local/bin"
        )
    if found.free_bytes < RELEASE_BYTES:
        refuse(
            f"{RELEASES_DIRECTORY} on {host} has {found.free_bytes >> 20:,} MiB free, and {release} needs "
            f"{RELEASE_BYTES >> 20:,} MiB"
        )


def put(host: Host, release: Release, like: Contents = UNKNOWN, report: Report = lambda _: None) -> Contents:
    """Install a release beside the others, with the extras of `like`. Check that the services' accounts can
    run it, and that it has the plugins of `like`.
    """
    if untested := _install_wheels(host, release, like.extras):
        report(f"  warning: pip could not install all tested versions, so {host} has {', '.join(untested)}")
    output = _call(host, "describe", release.program, DESCRIBE)
    found = msgspec.json.decode(output.splitlines()[-1], type=Contents)
    if missing := [each for each in like.plugins if each not in found.plugins]:
        refuse(
            f"the present program on {host} has the plugins {', '.join(missing)}; install them there with "
            f"{release.folder}/bin/pip"
        )
    return found


def _install_wheels(host: Host, release: Release, extras: tuple[str, ...]) -> list[str]:
    """Create a release's environment, and return its dependencies that are not of the tested version."""
    archive, constraints = io.BytesIO(), release.constraints()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        entry = tarfile.TarInfo(Path(CONSTRAINTS).name)
        entry.size = len(constraints)
        tar.addfile(entry, io.BytesIO(constraints))
        for each in (release.wheel, *release.dependencies):
            tar.add(each, each.name)
    requirement = f"{release.wheel.name}[{','.join(('backup', *extras))}]"
    options = ["--no-index"] if release.dependencies else []
    try:
        installed = _call(host, "put", release.folder, requirement, *options, stdin=archive.getvalue())
    except HostError as error:
        if release.dependencies and "No matching distribution" in str(error):  # Only pip's text tells.
            raise HostError(f"{error}\nadd that wheel to {release.wheel.parent} with pip download") from None
        raise
    return sorted(_versions_in(installed) - _versions_in(constraints.decode()))


def add_extra(host: Host, extra: str, release: Release | None) -> None:
    """Add an extra to the selected program, from the wheels of `release` or else from the package index."""
    archive, wheels = io.BytesIO(), release.dependencies if release else ()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        for each in wheels:
            tar.add(each, each.name)
    try:
        _call(host, "add_extra", extra, *(["--no-index"] if wheels else []), stdin=archive.getvalue())
    except HostError as error:
        advice = f"without a package index, pass a folder with the wheels of comity[{extra}] as --package"
        raise HostError(f"{error}\n{advice}") from None


def _versions_in(requirements: str) -> set[str]:
    pins = re.findall(r"^([\w.-]+)==([^\s;]+)", requirements.lower(), re.MULTILINE)
    return {f"{re.sub('[_.]', '-', name)} {version}" for name, version in pins}


def check_runnable(host: Host, program: str) -> None:
    """Check that the services' accounts can run a program."""
    _call(host, "can_run", program)


def remember(host: Host, version: str, newest_format: int) -> None:
    """Record the selected program as the one to which a rollback returns."""
    _call(host, "remember", version, str(newest_format))


def switch(host: Host, program: str, report: Report = lambda _: None) -> None:
    """Select a program for the services' next start, and for the `comity` on the PATH."""
    if "on_path=failed" in _call(host, "switch", program):
        report(f"  /usr/local/bin on {host} cannot be written; run {PROGRAM_DIRECTORY}/comity there")


def install(host: Host, release: Release, report: Report = lambda _: None) -> None:
    """Put a release on a host and select it. This restarts nothing."""
    found = survey(host, release)
    put(host, release, found.contents if found.must_rebuild else UNKNOWN, report)
    switch(host, release.program, report)


def _call(host: Host, function: str, *arguments: str, stdin: bytes = b"") -> str:
    source = files("comity.ops.deploy.remote").joinpath("programs.sh").read_text()
    return host.run(f'\n{source}\n"$@"', function, *arguments, stdin=stdin)
