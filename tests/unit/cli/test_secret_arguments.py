"""No password of a URL stays in the command line of a process."""

import json
import subprocess
import sys

import pytest

from comity.cli.secret_arguments import shown_arguments

PROGRAM = """
import json, os, sys
from comity.cli.secret_arguments import execute_again, hide_secrets
listed = sys.orig_argv[3:]
hide_secrets()
inherited = [each for each in os.environ.values() if "hunter2" in each]
print(json.dumps([listed, sys.argv[1:], inherited]), flush=True)
if "AGAIN" not in os.environ:
    execute_again({"AGAIN": "1"})
"""


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("redis://:hunter2@host:1/2", "redis://:***@host:1/2"),
        ("--url=rediss://ann:hunter2@a,b", "--url=rediss://ann:***@a,b"),
        ("ann:hun@ter2@host:6379", "ann:***@host:6379"),
        ("unix:///run/redis.sock?password=hunter2", "unix:///run/redis.sock?password=***"),
        ("root@host", "root@host"),
        ("--url=redis://host:1", "--url=redis://host:1"),
        ("", ""),
    ],
)
def test_argument_is_shown_without_its_password(given, shown):
    assert shown_arguments([given]) == [shown]


@pytest.mark.parametrize(
    "line",
    [
        "serve --join-token hunter2 --node 4",
        "serve --join-token=hunter2",
        "cli AUTH hunter2",
        "cli hello 3 auth ann hunter2",
        "cli ACL SETUSER ann on >hunter2 <hunter2 >hunter2:a@b",
        "user add ann +get >hunter2",
        "config set requirepass hunter2",
        "config set comity-alert-to https://hooks.example/services/hunter2",
        "keyspace create a --option url=postgresql://ann:hunter2@db/a --option=password=hunter2",
    ],
)
def test_other_secrets_are_not_shown(line):
    shown = shown_arguments(line.split())
    assert "hunter2" not in " ".join(shown)
    assert (len(shown), shown[0]) == (len(line.split()), line.split()[0])


@pytest.mark.slow
def test_process_gets_its_real_arguments_but_neither_lists_them_nor_passes_them_on_even_after_a_restart():
    words = ["import", "redis://ann:hunter2\udcff@old", "--url=redis://bob:hunter2@new", "--follow"]
    output = subprocess.run([sys.executable, "-c", PROGRAM, *words], capture_output=True, check=True).stdout
    listed = ["import", "redis://ann:***@old", "--url=redis://bob:***@new", "--follow"]
    assert list(map(json.loads, output.splitlines())) == [[listed, words, []]] * 2
