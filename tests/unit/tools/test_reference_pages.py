"""The reference pages list every setting, option and metric."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from tools.docs.mode_options import as_typed

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.dynamic_config import IGNORED_SETTINGS, SETTINGS
from comity.protocols.raft import RaftOptions
from comity.server.config import ALIASES, ServerConfig
from comity.store.limits import ENCODING_LIMITS

PAGES = Path(__file__).parents[3] / "docs" / "reference"


def shown(name: str, value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        units = {"_ns": ((10**9, "s"), (10**6, "ms")), "_bytes": ((1 << 20, "mb"), (1 << 10, "kb"))}
        for ending, factors in units.items():
            if name.endswith(ending):
                return next(f"{value // factor}{unit}" for factor, unit in factors if value % factor == 0)
    return "(empty)" if value in ("", {}, ()) else str(value)


@pytest.mark.parametrize(("struct", "prefix"), [(ServerConfig, ""), (NodeLimits, "bounds.")])
def test_every_setting_is_described_with_its_default(struct: type[msgspec.Struct], prefix: str) -> None:
    page = (PAGES / "configuration.md").read_text()
    default = struct()
    for field in msgspec.structs.fields(struct):
        value = shown(field.name, getattr(default, field.name))
        name = next((name for name, old in ALIASES.items() if old == field.name), field.name)
        assert f"| `{prefix}{name}` | {value} |" in page


def test_every_raft_setting_is_described_among_the_mode_options() -> None:
    assert "(mode-options.md#raft)" in (PAGES / "configuration.md").read_text()
    tables = (PAGES / "mode-options.md").read_text().partition("## raft")[2]
    for name, value in msgspec.structs.asdict(RaftOptions()).items():
        assert f"| `{name}` | `{as_typed(name, value)}` |" in tables


def test_every_runtime_setting_is_described_with_its_default() -> None:
    page = (PAGES / "configuration.md").read_text()
    for name, setting in SETTINGS.items():
        if name not in {*ENCODING_LIMITS, *IGNORED_SETTINGS}:
            star = "*" if setting.per_keyspace else "†" if setting.per_node else ""
            assert f"| `{name}`{star} | {setting.default or '(empty)'} | {setting.summary} |" in page


@pytest.mark.parametrize("what", ["cli_reference", "monitoring"])
def test_generated_page_is_up_to_date(what: str) -> None:
    build = PAGES.parents[1] / "tools" / "docs" / f"{what}.py"
    done = subprocess.run([sys.executable, build, "--check"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "up to date\n")
