"""The attack table in the threat model matches the attack tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

BUILD = Path(__file__).parents[3] / "tools/docs/attack_table.py"


def test_the_table_of_attacks_is_up_to_date() -> None:
    done = subprocess.run([sys.executable, BUILD, "--check"], check=False)
    assert done.returncode == 0, "run python tools/docs/attack_table.py"
