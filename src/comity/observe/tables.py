"""Plain-text tables without borders, which look the same on a terminal and in a pipe."""

from collections.abc import Sequence


def format_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Format rows as lines, right-aligning the columns of whole numbers. The first row is the header."""
    columns = list(zip(*([_text(cell) for cell in row] for row in rows), strict=True))
    cells = []
    for column in columns:
        width = max(map(len, column))
        figures = all(cell.strip("-").isdigit() or cell == "-" for cell in column[1:])
        cells.append([cell.rjust(width) if figures else cell.ljust(width) for cell in column])
    return ["  ".join(row).rstrip() for row in zip(*cells, strict=True)]


def _text(cell: object) -> str:
    """Return a cell's text, in Python's notation if a client has put unprintable characters into it."""
    return text if (text := str(cell)).isprintable() else repr(text)
