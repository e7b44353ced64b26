"""After a power cut at any step of any procedure, the nodes start and have all acknowledged data."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.power_cuts.procedures import PROCEDURES

HERE = Path(__file__).parent
ISOLATED = ["unshare", "--mount", "--propagation", "private", "--pid", "--mount-proc", "--kill-child"]
"""All mounts and processes end with the command that follows, even if it is killed."""
PROBE = """mount -t tmpfs tmpfs "$PWD"; cd "$PWD"; truncate -s 320M image; mkfs.$0 -q image
mkdir disk; mount -o loop image disk; test -r /sys/dev/block/$(mountpoint -d disk)/stat"""
RUN = "import sys; from tests.power_cuts.procedures import run; run(*sys.argv[1:])"


def cut_power(directory, kind, sample, *names):
    home, library = directory / "home", directory / "steps.so"
    home.mkdir()
    if (
        not all(map(shutil.which, ("unshare", "cc")))
        or subprocess.run([*ISOLATED, "sh", "-ec", PROBE, kind], cwd=home, check=False).returncode
    ):
        pytest.skip(f"cannot mount image files: this needs root, loop devices, mkfs.{kind}, unshare and cc")
    subprocess.run(["cc", "-shared", "-fPIC", HERE / "steps.c", "-o", library, "-ldl"], check=True)
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(HERE.parents[1])]))
    environment = os.environ | {"LD_PRELOAD": str(library), "PYTHONPATH": path}
    command = [*ISOLATED, sys.executable, "-c", RUN, kind, str(sample), *names]
    timeout_s = 1800 if sample else 4 * 3600
    assert not subprocess.run(command, cwd=home, env=environment, timeout=timeout_s, check=False).returncode


def test_sample_of_cuts_loses_nothing(tmp_path):
    cut_power(tmp_path, "ext4", 3, "init", "first_start", "log_segments", "key_rotation", "cursor_file")


def test_sample_of_kills_in_the_first_start_on_old_data_loses_nothing(tmp_path):
    cut_power(tmp_path, "ext4", 3, "raising_killed")


@pytest.mark.soak
@pytest.mark.parametrize("name", PROCEDURES)
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_cut_after_each_step_loses_nothing(tmp_path, kind, name):
    cut_power(tmp_path, kind, 0, name)
