"""`examples/orders` keeps its books right under faults, and its audit notices a planted bug."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "orders"


def run(script, temporary):
    """The service's processes share the pipes, so this returns only after all of them have ended."""
    with subprocess.Popen(
        [sys.executable, "-B", script],
        env={**os.environ, "TMPDIR": str(temporary)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            output = process.communicate(timeout=240)[0]
        finally:
            process.terminate()  # Unlike SIGKILL, this lets it clean up.
    return process.returncode, output


@pytest.mark.parametrize("script", ["run.py", "simulate.py"])
def test_books_are_right_after_faults_and_nothing_is_left_behind(script, tmp_path):
    status, output = run(EXAMPLE / script, tmp_path)
    assert status == 0, output
    assert "none lost or doubled" in output
    assert "Traceback" not in output
    assert list(tmp_path.iterdir()) == []


def test_audit_fails_if_the_shop_executes_a_retried_order_again(tmp_path):
    shop = shutil.copytree(EXAMPLE, tmp_path / "orders") / "shop.py"
    shop.write_text(shop.read_text().replace("if order.id not in self.answers:", "if True:"))
    status, output = run(shop.with_name("simulate.py"), tmp_path)
    assert status == 1
    assert "FAILED: doubled" in output
