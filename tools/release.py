"""Make a release: set the version, update the changelog, build the distributions, commit and tag.
Then raise the floor for the next one.

    make release VERSION=0.10.0

Nothing is pushed or uploaded. If a step fails, the edited files are restored.
"""

import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

from tools.provenance import git, stale_results

CHANGELOG = Path("CHANGELOG.md")
UNRELEASED, BREAKING = "## Unreleased\n", "### Before you upgrade\n"
NUMBER = r"(?:0|[1-9]\d*)"
VERSION = rf"{NUMBER}\.{NUMBER}\.{NUMBER}"
VERSIONED = {
    Path("src/comity/version.py"): '__version__ = "',
    Path("deploy/kubernetes/comity.yaml"): "/comity:",
    Path("deploy/kubernetes/backup.yaml"): "/comity:",
    Path("deploy/kubernetes/tasks/admin.yaml"): "/comity:",
    Path("deploy/kubernetes/tasks/rebuild.yaml"): "/comity:",
    Path("deploy/kubernetes/tasks/restore.yaml"): "/comity:",
    Path("deploy/kubernetes/tasks/undo.yaml"): "/comity:",
}
"""The files that contain the version, each with the text that precedes it."""
FORMATS = Path("src/comity/formats/versions.py")


def with_floor_raised(source: str) -> str:
    """Return the source of `FORMATS` with its newest format as the floor."""
    (newest,) = re.findall(r"^SUPPORTED = Formats\(FIRST, (\d+)\)$", source, re.MULTILINE)
    return re.sub(r"^FLOOR = \d+$", f"FLOOR = {newest}", source, flags=re.MULTILINE)


def notes_for(version: str, changelog: str) -> str:
    """Return the changelog's Unreleased section. Raise `ValueError` if it is empty or `version` does not fit
    it.
    """
    if not re.fullmatch(VERSION, version):
        raise ValueError(f"{version!r} is not MAJOR.MINOR.PATCH; for example: make release VERSION=0.10.0")
    notes = changelog.partition(UNRELEASED)[2].partition("\n## ")[0].strip()
    if not notes:
        raise ValueError(f"{CHANGELOG} has nothing under Unreleased; describe the changes there")
    if last := re.search(rf"^## ({VERSION})", changelog, re.MULTILINE):
        major, minor, patch = map(int, last[1].split("."))
        allowed = [f"{major + 1}.0.0", f"{major}.{minor + 1}.0", f"{major}.{minor}.{patch + 1}"]
        if BREAKING in notes:
            allowed = allowed[: 1 if major else 2]
        if version not in allowed:
            raise ValueError(f"with these changes {last[1]} is followed by {' or '.join(allowed)}")
    return notes


def release(version: str) -> None:
    """Test, build, commit and tag a release. Raise `ValueError` or `subprocess.CalledProcessError` on
    failure.
    """
    changelog = CHANGELOG.read_text()
    notes = notes_for(version, changelog)
    if git("status", "--porcelain"):
        raise ValueError("there are changes that are not committed; see git status")
    if git("tag", "--list", f"v{version}"):
        raise ValueError(f"there is a tag v{version} already; choose the next version")
    if stale := stale_results():
        steps = " and ".join(f"`make {target}` ({', '.join(names)})" for target, names in stale.items())
        raise ValueError(f"the source has changed since the published results were taken; run {steps}")
    try:
        heading = f"{UNRELEASED}\n## {version} ({datetime.now(UTC):%Y-%m-%d})\n"
        CHANGELOG.write_text(changelog.replace(UNRELEASED, heading, 1))
        for path, before in VERSIONED.items():
            path.write_text(re.sub(re.escape(before) + VERSION, before + version, path.read_text()))
        subprocess.run(["make", "lint", "test-all", "test-install", "dist"], check=True)
        git("commit", "--all", "--message", f"Release {version}")
    except BaseException:
        git("checkout", "HEAD", "--", *map(str, (CHANGELOG, *VERSIONED)))
        raise
    git("tag", "--cleanup=whitespace", "--message", f"comity {version}\n\n{notes}", f"v{version}")
    print(f"tagged v{version}, and dist/ has its files; next: git push --follow-tags")
    # The release itself keeps the old floor, so that its predecessor has a rolling upgrade.
    if (raised := with_floor_raised(source := FORMATS.read_text())) != source:
        FORMATS.write_text(raised)
        print(f"raised the floor in {FORMATS}; delete the gates up to it, and commit both together")


if __name__ == "__main__":
    try:
        release(" ".join(sys.argv[1:]))
    except (ValueError, subprocess.CalledProcessError) as error:
        sys.exit(f"no release: {error}")
