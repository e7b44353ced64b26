"""Reads a password from the terminal or from standard input."""

import sys

import typer

from comity.cli.errors import fail
from comity.parsing.decoding import UnreadableText, to_utf8

MAX_PIPED_BYTES = 64 << 10


def ask_password(command: str, example: str, prompt: str = "password", *, twice: bool = False) -> str:
    """Prompt for a password, or read it from standard input if that is not a terminal. `example` is the
    command line that an error shows.
    """
    if sys.stdin is not None and sys.stdin.isatty():
        return str(typer.prompt(prompt, hide_input=True, confirmation_prompt=twice, err=True))
    data = sys.stdin.buffer.read(MAX_PIPED_BYTES + 1) if sys.stdin is not None else b""
    if len(data) > MAX_PIPED_BYTES:
        fail(command, f"standard input has more than {MAX_PIPED_BYTES:,} bytes; pass only the password", 2)
    try:
        text = to_utf8(data).decode()
    except UnreadableText:
        fail(command, "the password on standard input is not UTF-8 text", 2)
    # The line may be repeated, as a prompt would require.
    lines = set(text.split("\n")) - {""}
    if len(lines) != 1:
        problem = "several different lines" if lines else "no password"
        fail(command, f"standard input has {problem}; pass one line, as in `{example} < FILE`", 2)
    return lines.pop()
