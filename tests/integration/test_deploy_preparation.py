"""The check of a backup's target, and the versions that pip installs. The host is a folder."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from contextlib import nullcontext
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tests.releases.old_sources import ROOT
from tests.support.faulty_bucket import error_reply, faulty_bucket
from tests.support.host_image import write

from comity.ops.deploy import programs, services
from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.host import Host, TargetFacts
from comity.ops.deploy.plan import Plan
from comity.ops.deploy.remote import probe
from comity.ops.deploy.target_check import check_target
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE

pytestmark = pytest.mark.no_processes
HOST = Host("root@127.0.0.1")


@pytest.fixture
def bucket(monkeypatch):
    with faulty_bucket(monkeypatch) as served:
        yield served


@pytest.fixture
def check(tmp_path, monkeypatch, bucket):
    """Return a function that plans for a host whose only program is `tmp_path`/comity."""
    names = ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "REGION", "ENDPOINT_URL", "METADATA_ENDPOINT")
    options = "".join(f"AWS_{name}={os.environ[f'AWS_{name}']}\n" for name in names)
    write(tmp_path / "comity", f"#!{sys.executable}\n", 0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(
        Host, "try_target", lambda _, *given: TargetFacts(**probe.try_target(*given, "unused", "/secrets"))
    )

    def run(url="s3://bucket", more="", *, is_new=True):
        check_target(
            plan := Plan(""), Deployment(tmp_path, print, 1), HOST, url, options + more, is_new=is_new
        )
        return plan

    return run


def test_bucket_must_take_writes_and_its_error_shows_no_secret(check, bucket):
    assert check() == Plan("")
    assert not bucket.objects
    denial = error_reply(403, "AccessDenied", "not with dummy-secret")
    bucket.fault = lambda method, _: denial if method == "PUT" else ""
    with pytest.raises(CommandError, match=r"AccessDenied: not with \*\*\*:"):
        check()
    assert "has not been tried" in check(more="SSL_CERT_FILE=/secrets/ca.crt").warnings[0]


def test_host_without_comity_tries_the_bucket_once_it_has_it(check, bucket, tmp_path):
    (tmp_path / "comity").chmod(0o644)
    bucket.fault = lambda *_: error_reply(404, "NoSuchBucket")
    with pytest.raises(CommandError, match=r"on this machine: .*NoSuchBucket"):
        check()
    bucket.fault = lambda *_: error_reply(403, "AccessDenied")  # A policy may admit only the hosts.
    (step,) = check().steps
    (tmp_path / "comity").chmod(0o755)
    with pytest.raises(CommandError, match=r"on 127.0.0.1: .*AccessDenied"):
        step.action()


def test_directory_must_be_usable_and_free(check, tmp_path):
    assert check(f"file://{tmp_path}/new/backup") == Plan("")
    assert not (tmp_path / "new").exists()
    with pytest.raises(CommandError, match="is not a directory"):
        check(f"file://{tmp_path}/comity/backup")
    write(tmp_path / "used/label", "")
    assert check(f"file://{tmp_path}/used", is_new=False) == Plan("")
    with pytest.raises(CommandError, match="another cluster"):
        check(f"file://{tmp_path}/used")


@pytest.fixture
def folder_as_host(tmp_path, monkeypatch):
    """Run scripts with their absolute arguments below `tmp_path`, and with this environment's pip."""
    python = f"""#!/bin/sh
root=${{0%/bin/python}}
case "$2 $3" in
    -c*) ;;
    venv*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python" ;;
    "pip install") exec {sys.executable} "$@" --no-index --target "$root/lib" ;;
    *) exec {sys.executable} "$@" --path "$root/lib" ;;
esac"""
    write(tmp_path / "python", python, 0o755)

    def run(_, script, *arguments, stdin=b""):
        script = script.replace("find_python() {", f"find_python() {{ python={tmp_path}/python; return")
        moved = [re.sub("^/", f"{tmp_path}/", each) for each in arguments]
        command = ["sh", "-ec", f"sync() {{ :; }}; systemctl() {{ :; }}; {script}", "sh", *moved]
        return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout.decode()

    monkeypatch.setattr(Host, "run", run)


@pytest.mark.usefixtures("folder_as_host")
def test_removed_backup_leaves_no_variables_for_the_next_cluster(tmp_path):
    write(tmp_path / "etc/comity-backup.env", "A=1")
    services.remove_service(HOST, BACKUP_SERVICE, print)
    (kept,) = (tmp_path / "etc").iterdir()
    assert kept.name.startswith("comity-backup.env.removed-")


@pytest.mark.parametrize("shims", ["/home/me/.pyenv/shims", "/opt/pyenv/shims"])
@pytest.mark.parametrize("has_another", [True, False])
def test_python_is_found_behind_one_that_the_services_cannot_see(tmp_path, shims, has_another):
    write(tmp_path / f"{shims[1:]}/python3", f"#!/bin/sh\necho {tmp_path}/home/me/python3", 0o755)
    write(tmp_path / "home/me/python3", "")
    write(usual := tmp_path / "usr/bin/python3", f'#!/bin/sh\necho "$0"\n{has_another}'.lower(), 0o755)
    (usual.parent / "readlink").symlink_to(shutil.which("readlink"))
    script = Path(programs.__file__).with_name("remote").joinpath("programs.sh").read_text()
    script = script.replace("/home/* | /root/* | /tmp/*", f"{tmp_path}/home/*")
    script += f"\npython_of() {{ :; }}; present_program() {{ :; }}; PATH={tmp_path}{shims}:{usual.parent}"
    done = subprocess.run(
        ["sh", "-ec", f'{script}\nfind_python >&2; echo "$python"'],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.strip() == (str(usual) if has_another else "")
    assert (done.returncode == 0) == has_another


@pytest.mark.parametrize("name", ["probe.py", "agent_program.py"])
def test_programs_for_a_host_have_the_syntax_of_its_older_python(name):
    source = Path(programs.__file__).with_name("remote").joinpath(name).read_text()
    ast.parse(source, feature_version=(3, 7))


@pytest.mark.parametrize("minors", [(11,), (15,), (11, 14)])
def test_release_is_refused_unless_the_host_has_its_python(tmp_path, monkeypatch, minors):
    for name, minor in zip(("python3", "python3.14"), minors, strict=False):
        pretend = f"import ensurepip, sys, venv; sys.version_info = (3, {minor})"
        write(tmp_path / name, f'#!/bin/sh\nexec {sys.executable} -I -S -c "{pretend}; $4"', 0o755)
    for name in ("readlink", "sed", "tail", "head", "cat", "tr", "df", "awk", "ls"):
        (tmp_path / name).symlink_to(shutil.which(name))

    def run(_, script, *arguments, stdin=b""):
        script = script.replace("/home/* | /root/* | /tmp/*", "none").replace("=/etc/", f"={tmp_path}/")
        command = ["/bin/sh", "-ec", script, "sh", *arguments]
        return subprocess.check_output(command, env={"PATH": str(tmp_path)}, text=True)

    monkeypatch.setattr(Host, "run", run)
    monkeypatch.setattr(programs, "RELEASE_BYTES", 0)
    write_wheel(tmp_path, "comity", 1)
    release = programs.Release.at(tmp_path)
    found = programs.survey(HOST, release)
    programs.check(HOST, found)  # A rollback installs nothing.
    with nullcontext() if 14 in minors else pytest.raises(CommandError, match=r"has no Python 3\.14"):
        programs.check(HOST, found, release)


def write_wheel(folder: Path, name: str, version: int, metadata: str = "", constraints: str = "") -> None:
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}"
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
        if constraints:
            wheel.writestr(programs.CONSTRAINTS, constraints)


@pytest.mark.usefixtures("folder_as_host")
@pytest.mark.parametrize(("offered", "installed", "untested"), [((1, 2), 1, []), ((2,), 2, ["a-part 2"])])
def test_host_gets_the_tested_version_if_pip_finds_it(tmp_path, offered, installed, untested):
    write_wheel(
        tmp_path, "comity", 1, "Provides-Extra: backup\nRequires-Dist: a_part\n", "a-part==1\nother==1\n"
    )
    for version in offered:
        write_wheel(tmp_path, "a_part", version)
    release = programs.Release.at(tmp_path)
    assert programs._install_wheels(HOST, release, ()) == untested
    assert Path(f"{tmp_path}{release.folder}/lib/a_part-{installed}.dist-info").exists()


@pytest.mark.usefixtures("folder_as_host")
def test_environment_without_its_python_is_rebuilt_and_still_names_its_extras(tmp_path, monkeypatch):
    write_wheel(tmp_path, "comity", 1, "Provides-Extra: backup\nRequires-Dist: a_part\n")
    release = programs.Release.at(tmp_path)
    folder = Path(f"{tmp_path}{release.folder}")
    write(folder / "complete", "")
    write(folder / "bin/comity", f"#!{folder}/bin/python\n", 0o755)
    write(folder / "lib/python3.0/site-packages/comity-1.dist-info/METADATA", "Name: comity\nVersion: 1\n")
    write(folder / "lib/python3.0/site-packages/psycopg.py", "")
    (folder / "bin/python").symlink_to(tmp_path / "removed")
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=":")
    with pytest.raises(subprocess.CalledProcessError):  # The first attempt lacks a wheel.
        programs._install_wheels(HOST, release, ())
    found = programs.survey(HOST, release)
    assert (found.selects(found.selected), found.contents.extras) == (False, ("postgresql",))
    write_wheel(tmp_path, "a_part", 1)
    programs._install_wheels(HOST, programs.Release.at(tmp_path), ())
    found = programs.survey(HOST, release)
    assert (found.selects(found.selected), found.has_release) == (True, True)


def test_wheel_pins_all_that_a_host_needs_and_a_wheelhouse_has_it():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project, shipped = (
        settings["project"],
        settings["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"],
    )
    (lock,) = [(ROOT / name).read_text() for name, path in shipped.items() if path == programs.CONSTRAINTS]
    assert set((ROOT / "requirements.lock").read_text().splitlines()) <= set(lock.splitlines())

    def needed(*extras: str) -> set[str]:
        own = [line for extra in extras for line in project["optional-dependencies"][extra]]
        found, pending = set(), [(line, "") for line in project["dependencies"] + own]
        for line, extra in pending:
            if not (each := Requirement(line)).marker or each.marker.evaluate({"extra": extra}):
                found.add(canonicalize_name(each.name))
                pending += [
                    (more, name) for more in requires(each.name) or () for name in each.extras or [""]
                ]
        return found

    pinned = {canonicalize_name(Requirement(line).name) for line in lock.splitlines()}
    assert needed("backup", "etcd", "postgresql") <= pinned
    assert needed("backup") <= needed("wheelhouse")
