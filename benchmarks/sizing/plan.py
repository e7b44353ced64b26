"""What a run of the sizing benchmark does."""

from dataclasses import dataclass
from pathlib import Path

STEP_TITLES = {
    "import": "import",
    "load": "load",
    "restart": "restart",
    "copy": "copy the files",
    "split": "split",
    "replace": "replace a node",
    "scrub": "scrub",
    "backup": "back up",
    "reboot": "reboot each node",
    "restore": "restore",
    "verify": "verify the backup",
    "flush": "flush",
}
DEFAULT_STEPS = ("import", "restart", "split", "replace", "backup", "restore")
NEEDS_BACKUP = ("reboot", "restore", "verify")
CANNOT_FOLLOW = {
    "reboot": {"split", "restore", "flush"},
    "replace": {"restore"},
    "restore": {"flush"},
}


@dataclass(frozen=True)
class Plan:
    """The options of the benchmark that apply to every size. Raises `ValueError` if they do not fit."""

    steps: list[str]
    value_bytes: int
    mixed: bool
    encrypt: bool
    default_settings: bool
    check_all: bool
    away_s: float
    source: Path | None
    base_port: int

    def __post_init__(self) -> None:
        if [step for step in self.steps if step in ("import", "load")] != self.steps[:1]:
            raise ValueError("the first step, and no other, must be import or load")
        if self.mixed and "import" in self.steps:
            raise ValueError("--mixed needs the step load instead of import")
        for at, step in enumerate(self.steps):
            if step in NEEDS_BACKUP and "backup" not in self.steps[:at]:
                raise ValueError(f"the step {step} must follow backup")
            if earlier := {step, *CANNOT_FOLLOW.get(step, ())}.intersection(self.steps[:at]):
                raise ValueError(f"the step {step} cannot follow {min(earlier)}")
        if self.source and not (self.source / "comity").is_dir():
            raise ValueError(f"{self.source} does not contain the package comity")
        if not 0 <= self.base_port <= 65_524:
            raise ValueError("--base-port must be between 1 and 65524")
