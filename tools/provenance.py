"""Records the commit and processor of a published result, and finds the results that are out of date."""

import json
import subprocess
from pathlib import Path

from benchmarks.machine import facts

FIGURES, EVIDENCE = Path("tools/docs/figures.json"), Path("tools/docs/evidence.json")
MEASURED_PATHS = (
    *("src", "requirements.lock"),
    *(":!src/comity/version.py", ":!src/*/mutants/seeds.json", ":!*.md"),
)
"""The files whose change makes a result stale, as git pathspecs."""


def git(*words: str) -> str:
    """Run git and return its output."""
    return subprocess.run(["git", *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def stamp() -> dict[str, str]:
    """Return the origin of a result that is taken now. Exit if no commit has the source."""
    if git("status", "--porcelain", "--", *MEASURED_PATHS):
        raise SystemExit("commit the changes to the source first, so that the result can name its commit")
    return {
        "commit": git("rev-parse", "--short=8", "HEAD").strip(),
        "processor": "{processor}, {cores} cores".format(**facts()),
    }


def is_current(commit: str) -> bool:
    """Return whether a commit exists, and has the same source as the working tree."""
    command = ["git", "diff", "--quiet", commit, "--", *MEASURED_PATHS]
    return not subprocess.run(command, check=False, stderr=subprocess.DEVNULL).returncode


def stale_results() -> dict[str, list[str]]:
    """Return the names of the stale results, by the make target that renews them."""
    kept = {"figures": json.loads(FIGURES.read_text()), "evidence": json.loads(EVIDENCE.read_text())["seeds"]}
    return {
        target: names
        for target, results in kept.items()
        if (names := [name for name, result in results.items() if not is_current(result["commit"])])
    }
