"""What a command prints cannot control the terminal."""

import json
import sys

import typer
from rich.console import Console
from rich.live import Live

from comity.cli.terminal import escaped_output

CONTROLS = "\x1b[2J\x1b[8m\x1b]52;c;eA==\x07\r\x08\x7f\x9b\u202e"


def test_controls_are_escaped_on_both_streams_and_json_keeps_its_meaning(capsys):
    with escaped_output():
        print(CONTROLS, file=sys.stderr)
        typer.echo(json.dumps(CONTROLS, ensure_ascii=False))
    out, err = capsys.readouterr()
    assert (out + err).replace("\n", "").isprintable()
    assert json.loads(out) == CONTROLS


def test_colours_progress_and_bytes_pass(capsysbinary, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    own = "\r\x1b[K" + typer.style("é\t\r\n", fg="red", bold=True)
    with escaped_output():
        typer.echo(own, color=True, nl=False)
        Console(force_terminal=True).show_cursor()
        typer.echo(b"\x00\x1b")
    assert capsysbinary.readouterr().out == own.encode() + b"\x1b[?25h\x00\x1b\n"


def test_live_display_can_move_the_cursor(capsys, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    with escaped_output(), Live("a", console=Console(force_terminal=True), auto_refresh=False) as live:
        live.refresh()
        live.update("b", refresh=True)
    out = capsys.readouterr().out
    assert "\x1b[2K" in out
    assert "u001b" not in out
