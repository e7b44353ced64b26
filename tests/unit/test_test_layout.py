"""Test files do not import each other. Shared helpers are in `tests/support`."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_no_module_imports_from_a_test_file():
    imports_test = re.compile(r"^\s*from tests[\w.]*(\.| import )test_", re.MULTILINE)
    assert [path for path in TESTS.rglob("*.py") if imports_test.search(path.read_text())] == []
