"""Commands, arguments and flags. Each is parsed through the entry point, without running the command."""

import contextlib
import functools
import io
from pathlib import Path
from unittest import mock

import typer.main

from comity.cli.main import main

_BUILT_IN = ("version", "help", "-V", "--version", "-h", "--help")
_FILE = "FILE"
"""Stands for an existing file in recorded words."""
_TREES = {}
"""The command tree for each first word. Building one takes much longer than parsing."""


def _parse(words):
    """(whether the words are accepted, the end of the output, the command tree)."""
    get_command, trees, reached = typer.main.get_command, [], []

    def without_body(command):
        subcommands = getattr(command, "commands", {})
        for each in subcommands.values():
            without_body(each)
        if not subcommands:
            command.callback = lambda *_, **__: reached.append(True)
        return command

    def build(app):
        if words[0] not in _TREES:
            _TREES[words[0]] = get_command(app)
        trees.append(without_body(_TREES[words[0]]))
        return trees[-1]

    output, code = io.StringIO(), 0
    with (
        mock.patch.object(typer.main, "get_command", build),
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(output),
    ):
        try:
            main([__file__ if word == _FILE else word for word in words])
        except SystemExit as end:
            code = end.code or 0
    accepted = code == 0 and (bool(reached) or words[0] in _BUILT_IN)
    return accepted, " ".join(output.getvalue().split())[-160:], trees[-1] if trees else None


def _sample_values(command, parameter):
    """Values of which one should fit the parameter."""
    default = parameter.default
    defaults = [str(default)] if default and isinstance(default, str | Path | int | float) else []
    choices = parameter.shell_complete(typer.Context(command), "")
    return [*defaults, "1", "2379", _FILE, *(each.value for each in choices)]


def _uses(command):
    """For the bare command and each of its parameters: a label, and lists of words that may exercise it."""
    yield "", [[]]
    for parameter in command.params:
        values = _sample_values(command, parameter)
        if not parameter.opts[0].startswith("-"):
            if not parameter.required:
                yield parameter.name.upper(), [[value] for value in values]
            continue
        is_flag = parameter.is_flag or getattr(parameter, "count", False)
        for name in (*parameter.opts, *parameter.secondary_opts):
            if "completion" not in name:
                yield name, [[name]] if is_flag else [[name, value] for value in values]


def _record_command(command, path):
    for name, each in getattr(command, "commands", {}).items():
        yield from _record_command(each, [*path, name])
    if getattr(command, "commands", None):
        return
    required = []
    for parameter in command.params:
        if parameter.required:
            required += [parameter.opts[0], "1"] if parameter.opts[0].startswith("-") else ["1"]
    for label, candidates in _uses(command):
        attempts = [[*path, *required, *more] for more in candidates]
        words = next((each for each in attempts if _parse(each)[0]), None)
        if words is None:
            raise SystemExit(f"No sample value fits `comity {' '.join(path)} {label}`: add one.")
        yield " ".join([*path, label]).strip(), words


def record():
    from comity.cli.main import COMMANDS

    recorded = {word: [word] for word in _BUILT_IN if _parse([word])[0]}
    for name in COMMANDS:
        tree = _parse([name, "--help"])[2]
        recorded.update(_record_command(tree.commands[name], [name]))
    return recorded


@functools.cache
def _outcome(*words):
    """Releases share most of their command lines."""
    return _parse(words)[:2]


def check(recorded):
    for label, words in recorded.items():
        accepted, output = _outcome(*words)
        if not accepted:
            yield f"cli comity {label} is refused: {output}"
