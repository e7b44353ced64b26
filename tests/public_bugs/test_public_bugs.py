"""The simulation finds bugs that other projects' users have reported, and passes the releases that fix them.

Each file in `programs/` tests a library's promise as its user would, with the default seeds. It runs in a
pytest of its own, with a pinned release from PyPI ahead of the installed packages.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.support.frameworks import install_once

pytestmark = pytest.mark.soak

PROGRAMS = Path(__file__).with_name("programs")
REDIS_PY = "redis==5.2.1"
"""The oldest that comity supports, and so the nearest to these releases."""


class Bug(NamedTuple):
    program: str
    affected: str
    fixed: str
    symptom: str
    """The message of the assertion that the bug fails."""


BUGS = {
    "rq-1605": Bug("rq_dependencies", "rq==1.10.1", "rq==1.11.0", "will never run: b'deferred'"),
    "rq-2338": Bug("rq_schedulers", "rq==2.6.1", "rq==2.11.0", "ran twice"),
    "limits-14": Bug("rate_limits", "limits==1.2.0", "limits==1.2.1", "never expire"),
    "python-redis-lock-71": Bug(
        "lock_waiters", "python-redis-lock==3.3.1", "python-redis-lock==3.4.0", "waited for a free lock"
    ),
    "dramatiq-480": Bug("dramatiq_join", "dramatiq==1.12.3", "dramatiq==1.13.0", "join returned before"),
    "redbeat-208": Bug(
        "redbeat_standby",
        "celery-redbeat==2.0.0 celery==5.2.7 kombu==5.2.4",
        "celery-redbeat==2.1.0 celery==5.2.7 kombu==5.2.4",
        "took turns",
    ),
    "celery-8091": Bug(
        "celery_reconnection", "celery==5.4.0 kombu==5.3.7", "celery==5.4.0 kombu==5.4.0", "stopped consuming"
    ),
}
MISSED = {"rq-1605"}
MISS = pytest.mark.xfail(reason="the default seeds miss it", raises=AssertionError, strict=True)


def simulate(program, releases, directory):
    packages = directory / "site-packages"  # The simulation knows a third party's code by this name.
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", packages]
    install_once(packages, *pip, REDIS_PY, *releases.split())
    path = filter(None, [packages, PROGRAMS, os.environ.get("PYTHONPATH")])
    alone = ["-c", os.devnull, "--noconftest", "--disable-plugin-autoload", "-p", "no:cacheprovider"]
    plugin = ["-p", "comity.pytest_plugin", "--comity-shrink=0"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *alone, *plugin, "--tb=short", PROGRAMS / f"{program}.py"],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    "bug", [pytest.param(bug, id=name, marks=MISS if name in MISSED else ()) for name, bug in BUGS.items()]
)
def test_affected_release_fails_with_the_reported_symptom(bug, tmp_path):
    result = simulate(bug.program, bug.affected, tmp_path)
    errors = [line for line in result.stdout.splitlines() if line.startswith("E ")]
    assert errors, result.stdout + result.stderr
    assert bug.symptom in errors[0], result.stdout


@pytest.mark.parametrize(("program", "fixed"), sorted({(bug.program, bug.fixed) for bug in BUGS.values()}))
def test_fixed_release_passes(program, fixed, tmp_path):
    result = simulate(program, fixed, tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
