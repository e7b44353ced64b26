"""Draws a sample of mutants, and takes their labels before any of them runs."""

import hashlib
import json
import sys
from collections import Counter
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

from tools.guards.areas import SOURCE, guarding_modules
from tools.guards.mutants import Mutant

# Each kind's share of a sample.
KIND_SHARES = {"condition": 1 / 2, "operand": 1 / 4, "statement": 1 / 4}
# What a mutant harms, and its share of the CPU time that one which harms data gets.
TIME_SHARES = {"data": 1, "service": 1 / 2, "harmless": 1 / 8}
CONTEXT_LINES = 14


def save(path: Path, content: dict) -> None:
    """An interruption leaves the old file or the new one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text(json.dumps(content, indent=1) + "\n")
    path.with_suffix(".new").replace(path)


def sample_path(folder: Path, seed: int) -> Path:
    return folder / f"sample-{seed}.json"


def labels_path(folder: Path, seed: int) -> Path:
    return folder / f"labels-{seed}.json"


def draw(mutants: list[Mutant], seed: int, count: int) -> list[Mutant]:
    """A uniform sample of each kind, most of which stays the same when a few mutants are added or removed."""
    counts = {kind: round(count * share) for kind, share in KIND_SHARES.items()}
    counts["condition"] += count - sum(counts.values())
    shuffled = sorted(mutants, key=lambda each: hashlib.sha256(f"{seed} {each.id}".encode()).digest())
    return [each for kind in counts for each in [one for one in shuffled if one.kind == kind][: counts[kind]]]


def _context(mutant: Mutant) -> str:
    lines = enumerate((SOURCE / mutant.file).read_text().splitlines(), 1)
    near = [(number, line) for number, line in lines if abs(number - mutant.line) <= CONTEXT_LINES]
    return f"{mutant}\n" + "".join(f"{'>' if n == mutant.line else ' '}{n:5} {line}\n" for n, line in near)


def create(folder: Path, seed: int, count: int, mutants: list[Mutant], origin: dict[str, str]) -> None:
    """Write the sample, the source around each mutant, and the file for their labels."""
    path = sample_path(folder, seed)
    if path.exists():
        sys.exit(f"{path} has been drawn already")
    drawn, modules = draw(mutants, seed, count), guarding_modules()
    blanks = {each.id: {"mutant": str(each), "label": "", "reason": ""} for each in drawn}
    save(labels_path(folder, seed), blanks)
    path.with_suffix(".txt").write_text("\n".join(map(_context, drawn)))
    found = {"seed": seed, "drawn_at": datetime.now(UTC).isoformat(timespec="seconds"), **origin}
    found["population"] = Counter(each.kind for each in mutants)
    found["mutants"] = [asdict(each) | {"area": modules[SOURCE / each.file]} for each in drawn]
    save(path, found)
    print(f"Read {path.with_suffix('.txt')}, and fill in {labels_path(folder, seed)}.")
    print(f"Each mutant needs a reason, and one of the labels {', '.join(TIME_SHARES)}.")


def labelled(folder: Path, seed: int) -> dict:
    """Return the sample. The first call copies the labels into it, and from then on they cannot change."""
    path, source = sample_path(folder, seed), labels_path(folder, seed)
    if not path.exists():
        sys.exit(f"{path} does not exist; run `python -m tools.guards draw --seed {seed}` first")
    found, labels = json.loads(path.read_text()), json.loads(source.read_text())
    problems = []
    for each in found["mutants"]:
        label, reason = (labels.get(each["id"], {}).get(name, "") for name in ("label", "reason"))
        if label not in TIME_SHARES or not reason.strip():
            problems.append(f"{each['id']} needs a reason, and one of the labels {', '.join(TIME_SHARES)}")
        elif each.setdefault("label", label) != label:
            problems.append(f"{each['id']} was labelled {each['label']} when the run began")
        each.setdefault("reason", reason)
    if problems:
        sys.exit("\n".join([f"{source}:", *problems]))
    save(path, found)
    return found
