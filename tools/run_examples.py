"""Run each Python block of Markdown pages in a namespace of its own: python tools/run_examples.py PAGE..."""

import contextlib
import re
import sys
import tempfile
from pathlib import Path


def examples(page: Path) -> list[str]:
    """Return the page's Python blocks, padded so that a traceback gives the line in the page."""
    text = page.read_text(encoding="utf-8")
    blocks = re.finditer(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return ["\n" * text.count("\n", 0, block.start(1)) + block[1] for block in blocks]


def run_example(source: str, page: Path) -> None:
    """Run one of the page's examples."""
    exec(compile(source, page, "exec"), {"__name__": "__main__"})


if __name__ == "__main__":
    found = [(example, page) for page in map(Path, sys.argv[1:]) for example in examples(page)]
    if not found:
        sys.exit("the pages have no Python examples")
    for example, page in found:
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            run_example(example, page)
    print(f"{len(found)} examples ran")
