"""Generate the command reference in docs/reference/cli.md from the Typer application.

    python tools/docs/cli_reference.py            # write the page
    python tools/docs/cli_reference.py --check    # exit with 1 if the page is out of date

Only the text below the marker is generated.
"""

import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import fields
from typer.main import get_command

from comity.cli.main import COMMANDS, SECTIONS, application
from comity.server.config import ALIASES, ServerConfig

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "cli.md"
MARKER = "<!-- make docs: everything below is made from the command line -->\n"
GUIDES = {
    "recover": "operating/disaster-recovery.md#recovering-from-a-survivor",
    "rebuild": "reference/deploy.md#rebuilding-a-node-by-hand",
    "certs": "operating/tls.md#certificate-management",
    "charter": "operating/byzantine-keyspaces.md#deployment",
    "user": "operating/access-control.md#creating-users",
    "trace": "operating/monitoring.md#tracing",
    "alerts": "operating/monitoring.md#alerts",
    "doctor": "operating/troubleshooting.md",
    "debug": "operating/troubleshooting.md#reporting-a-bug",
    "explain": "concepts/replication-modes.md#check-a-mode-before-you-use-it",
    "manual": "README.md",
    "config": "operating/runtime-configuration.md",
    "upgrade": "operating/upgrades.md",
    "scrub": "operating/scrubbing-and-repair.md",
    "fix-clock": "operating/clocks.md#a-majority-of-clocks-was-ahead",
    "encryption-keys": "operating/encryption-at-rest.md#key-rotation",
    "token": "operating/access-control.md#access-tokens",
    "audit": "operating/security.md#audit-log",
    "changes": "developing/change-feed.md#command-line",
    "import": "getting-started/importing-data.md",
    "cutover": "getting-started/importing-data.md#move-without-downtime",
    "promote": "operating/standby.md#promoting",
    "export": "operating/exporting-data.md",
    "probe": "operating/monitoring.md#consistency-probe",
    "check": "verifying/history-checker.md",
    "simulate": "verifying/simulator.md",
    "measure": "verifying/measurements.md",
    "chaos": "verifying/chaos-testing.md",
    "explore": "verifying/model-checker.md",
    "workbench": "verifying/workbench.md",
    "tour": "learning/tour.md",
    "demo": "verifying/chaos-testing.md#demo",
    "lab": "learning/laboratory.md",
    "new": "course/README.md",
    "grade": "course/grading.md",
}
"""The commands that another page describes. The reference only links to it."""
EXAMPLES = {
    "up": "getting-started/quick-start.md",
    "serve": "operating/deployment.md",
    "member": "operating/replacing-a-node.md",
    "keyspace": "operating/scaling.md",
    "backup": "operating/backup.md",
    "restore": "operating/backup.md",
}
"""The pages that show a command in use."""
SETTINGS = {field.name.replace("_", "-") for field in fields(ServerConfig)} | {
    name.replace("_", "-") for name in ALIASES
}
"""The flags of `comity serve` that configuration.md describes as settings."""


def written() -> str:
    """Return the up-to-date text of the page."""
    by_hand = PAGE.read_text().partition(MARKER)[0]
    root: Any = get_command(application(COMMANDS))
    lines = []
    for heading, section in SECTIONS.items():
        lines += [f"## {heading}", ""]
        if linked := [name for name in section if name in GUIDES]:
            rows = [f"| [`comity {name}`](../{GUIDES[name]}) | {section[name][1]} |" for name in linked]
            lines += ["| Command | Description |", "|---|---|", *rows, ""]
        for name in section:
            if name not in GUIDES:
                lines += _section(name, root.commands[name])
    return by_hand + MARKER + "\n".join(["", *lines]).rstrip() + "\n"


def _section(name: str, command: Any) -> Iterator[str]:
    """Yield the section of a command: its summary and the names of its options. `--help` has the rest."""
    yield from (f"### `comity {name}`", "")
    inner = {part: each for part, each in getattr(command, "commands", {}).items() if not each.hidden}
    usages = {part: [*map(_usage, _parameters(name, each))] for part, each in inner.items()}
    shared = _shared_options([*usages.values()])
    if shared:
        yield from (f"Every subcommand also accepts `{' '.join(shared)}`.", "")
    for part, each in inner.items():
        usage = " ".join([name, part, *(word for word in usages[part] if word not in shared)])
        yield f"- `{usage}`: {_summary(each)}"
    if not inner:
        yield f"`{' '.join([name, *map(_usage, _parameters(name, command))])}`: {_summary(command)}"
    yield ""
    if name == "serve":
        yield from (
            "Most [settings](configuration.md#settings) are also flags, with `-` in place of `_`.",
            "",
        )
    if name in EXAMPLES:
        yield from (f"See the [examples](../{EXAMPLES[name]}).", "")


def _shared_options(usages: list[list[str]]) -> list[str]:
    """Return the optional flags that all of several subcommands have."""
    if not usages[1:]:
        return []
    return [word for word in usages[0] if word.startswith("[--") and all(word in each for each in usages)]


def _summary(command: Any) -> str:
    """Return the first paragraph of a command's help."""
    return " ".join(inspect.cleandoc(command.help).partition("\n\n")[0].split())


def _parameters(name: str, command: Any) -> list[Any]:
    """Return the arguments and options of a command, without those that other text describes."""
    return [
        each
        for each in command.params
        if each.opts[0] not in ("--help", "--url", "--json")
        and not getattr(each, "hidden", False)
        and not (name == "serve" and each.opts[0].removeprefix("--") in SETTINGS)
    ]


def _usage(parameter: Any) -> str:
    name = parameter.opts[0].upper() if parameter.param_type_name == "argument" else parameter.opts[0]
    name = "/".join([name, *parameter.secondary_opts])
    return name if parameter.required else f"[{name}]"


def main() -> int:
    """Write the page, or with --check report whether it is up to date."""
    wanted = written()
    current = PAGE.read_text() == wanted
    if "--check" in sys.argv:
        print("up to date" if current else f"{PAGE} is out of date: run `make docs`")
        return 0 if current else 1
    PAGE.write_text(wanted)
    return 0


if __name__ == "__main__":
    sys.exit(main())
