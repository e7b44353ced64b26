"""Runs the commands of docs/learning/distributed-systems-concepts.md, changing only the ports."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.local_cluster import free_base
from tests.support.waiting import until

from comity.ops.local.data_dir import LOCK, supervisor_pid

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/learning/distributed-systems-concepts.md"
TEXT = PAGE.read_text(encoding="utf-8")
OPENING, *_parts = re.split(r"^### (\S+) .*", TEXT, flags=re.MULTILINE)
SECTIONS = dict(zip(_parts[::2], _parts[1::2], strict=True))
SECTIONS_BY_CHAPTER = (2, 3, 2, 3, 2, 2, 2, 1, 2, 2, 2, 3)
CHEAP = ("1.2", "3.1", "5.1", "9.2", "11.1")
PORT = re.compile(r"\b7[012][012][123]\b")
RETRY_S = 60
PRELUDE = f"""
python() {{ "{sys.executable}" "$@"; }}
comity() {{ python -m comity "$@"; }}
redis-cli() {{ command redis-cli --no-raw "$@"; }}
"""


def commands(text: str) -> Iterator[list[str]]:
    """Yield each command of the text, followed by its documented output lines."""
    for block in re.findall(r"```console(.*?)```", text, re.DOTALL):
        yield from (each.splitlines() for each in block.split("\n$ ")[1:])


def shows(output: str, wanted: list[str]) -> bool:
    lines = (" ".join(line.split()) for line in output.splitlines())
    patterns = (".*".join(map(re.escape, " ".join(line.split()).split("..."))) for line in wanted)
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Reader:
    """A shell that runs the page's commands in a private directory, on free ports."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("docs", "examples"):
            (folder / name).symlink_to(ROOT / name)
        self.shift = free_base(nodes=23) - 7001  # The clusters start at 7001, 7011 and 7021.

    def moved(self, text: str) -> str:
        return PORT.sub(lambda port: str(int(port[0]) + self.shift), text)

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        url = self.moved("redis://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")
        return subprocess.run(
            ["bash", "-c", PRELUDE + self.moved(command)],
            cwd=self.folder,
            env=os.environ | {"COMITY_URL": url, "COLUMNS": "160", "no_proxy": "127.0.0.1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
            check=False,
        )

    def check(self, command: str, *wanted: str) -> None:
        remark = command.partition("  # ")[2]
        status = int(remark.partition("exits with ")[2] or 0)

        def succeeds() -> bool:
            done = self.run(command)
            report = f"{done.stdout}exit status {done.returncode}; wanted: {wanted}"
            assert done.returncode == status, report
            assert shows(done.stdout, list(map(self.moved, wanted))), report
            return True

        until(f"$ {command}", succeeds, RETRY_S * ("retry" in remark), retry_on=AssertionError, pause_s=1)


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    if not (shutil.which("redis-cli") and shutil.which("curl")):
        pytest.skip("needs redis-cli and curl")
    reader = Reader(tmp_path_factory.mktemp("concepts"))
    try:
        reader.check(*next(commands(OPENING)))
        yield reader
    finally:
        for lock in reader.folder.glob(f"*/{LOCK}"):
            if supervisor_pid(lock.parent):
                reader.run(f"comity down --data {lock.parent.name}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [pytest.param(each, marks=() if each in CHEAP else pytest.mark.soak) for each in SECTIONS]
)
def test_section_commands_produce_documented_output(reader: Reader, number: str) -> None:
    for port in (7201, 7202, 7203):
        reader.check(f"curl -s http://127.0.0.1:{port}/health  # retry", "ready")
    if "$ comity doctor" in SECTIONS[number]:
        reader.run("comity alerts --silence disk-full-soon")  # This machine's disk may be nearly full.
    for command in commands(SECTIONS[number]):
        reader.check(*command)


def test_every_section_has_link_command_and_common_mistake() -> None:
    chapters = enumerate(SECTIONS_BY_CHAPTER, 1)
    assert list(SECTIONS) == [f"{chapter}.{at + 1}" for chapter, count in chapters for at in range(count)]
    for number, text in SECTIONS.items():
        assert re.search(r"\]\(\S+\.md\)", text.partition("**In comity:**")[2]), number
        assert "**Common mistake:**" in text, number
        assert any(wanted for _, *wanted in commands(text)), number
    assert TEXT.count("\n$ ") == 1 + sum(len(list(commands(text))) for text in SECTIONS.values())


def test_every_link_points_to_existing_docs_page() -> None:
    for label, path in re.findall(r"\[([^]]+)]\(([^)#]+)[^)]*\)", TEXT):
        assert (PAGE.parent / path).exists(), path
        assert (PAGE.parent / path).resolve().is_relative_to((ROOT / "docs").resolve()), label


def test_expected_lines_must_match_whole_lines_in_order() -> None:
    assert shows("a  1\nb\nc 15", ["a ...", "c 15"])
    for wanted in (["c 1"], ["b", "a 1"], ["b", "b"], ["."]):
        assert not shows("a  1\nb\nc 15", wanted)
