"""The release script, run in a temporary repository with a stub Makefile."""

import json
import shutil
from pathlib import Path
from subprocess import CalledProcessError

import pytest
from tools.provenance import EVIDENCE, FIGURES, stamp
from tools.release import BREAKING, CHANGELOG, FORMATS, VERSIONED, git, notes_for, release, with_floor_raised

from comity.formats.versions import FLOOR, SUPPORTED

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("last", "notes", "version", "expected"),
    [
        ("0.1.0", "- new", "0.2", "not MAJOR.MINOR.PATCH"),
        ("0.1.0", "", "0.2.0", "nothing under Unreleased"),
        ("0.1.0", "- new", "0.1.0", "or 0.1.1$"),
        ("0.1.0", BREAKING + "- gone", "0.1.1", "or 0.2.0$"),
        ("1.4.2", BREAKING + "- gone", "1.5.0", "by 2.0.0$"),
    ],
)
def test_version_that_does_not_match_changelog_is_rejected(
    last: str, notes: str, version: str, expected: str
) -> None:
    with pytest.raises(ValueError, match=expected):
        notes_for(version, f"## Unreleased\n\n{notes}\n\n## {last} (2026-01-01)\n\n- old\n")


def test_floor_rises_to_the_format_of_the_release() -> None:
    source = (ROOT / FORMATS).read_text()
    changed = set(with_floor_raised(source).splitlines()) - set(source.splitlines())
    assert changed | {f"FLOOR = {FLOOR}"} == {f"FLOOR = {FLOOR}", f"FLOOR = {SUPPORTED.newest}"}


def publish(figures, evidence):
    FIGURES.parent.mkdir(parents=True, exist_ok=True)
    FIGURES.write_text(json.dumps({"nodes": figures}))
    EVIDENCE.write_text(json.dumps({"seeds": {"raft": evidence}}))
    git("add", ".")
    git("commit", "-m", "results")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_release_is_tagged_only_when_all_checks_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")  # The user may sign commits, or have hooks.
    for path in (*VERSIONED, FORMATS):
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, path)
    CHANGELOG.write_text("## Unreleased\n\n- new\n")
    Path("Makefile").write_text("lint test-all test-install dist:\n\tgrep -q 77.0.0 src/comity/version.py\n")
    for words in (
        "init",
        "config user.name test",
        "config user.email test@localhost",
        "add .",
        "commit -m all",
    ):
        git(*words.split())
    earlier = stamp()
    Path("src/comity/faster.py").touch()
    with pytest.raises(SystemExit, match="commit the changes"):
        stamp()
    publish(earlier, earlier)
    with pytest.raises(ValueError, match=r"`make figures` \(nodes\) and `make evidence` \(raft\)"):
        release("77.0.0")
    publish(stamp(), {"commit": "0" * 8})
    with pytest.raises(ValueError, match="run `make evidence`"):
        release("77.0.0")
    publish(stamp(), stamp())
    with pytest.raises(CalledProcessError):
        release("76.0.0")
    assert git("status", "--porcelain") + git("tag") == ""
    release("77.0.0")
    for path in (CHANGELOG, *VERSIONED):
        assert "77.0.0" in git("show", f"v77.0.0:{path}")
