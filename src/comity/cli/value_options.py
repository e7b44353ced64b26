"""Declares the options that take a duration or a size, lets switches take a boolean, and checks paths."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import typer

from comity.parsing.paths import TILDE_PROBLEM, has_tilde
from comity.parsing.scalars import (
    InvalidValueError,
    parse_boolean,
    parse_duration,
    parse_size,
    parse_whole_duration,
)

_DATA_PARAMETERS = frozenset({"command", "rules", "match", "prefix", "pattern", "pairs", "program"})
"""The parameters that hold keys, values, ACL rules or commands, which are passed on as they are."""


def duration_option(
    text: str, unit: str = "s", *, least: float | None = None, most: float | None = None, whole: bool = False
) -> Any:
    """Return an option with the help `text`, whose value is a number of `unit`: an int if `whole`, or else a
    float. A bare number is in that unit.
    """

    def parse(value: str) -> float:
        return parse_whole_duration(value, unit) if whole else float(parse_duration(value, unit))

    parser = _number_parser(int if whole else float, parse, unit, least, most)
    return typer.Option(parser=parser, metavar="DURATION", help=text)


def size_option(text: str, unit: str = "B", *, least: int = 0) -> Any:
    """Return an option with the help `text`, whose value is a whole number of `unit`, as a bare number is."""
    parser = _number_parser(int, lambda value: parse_size(value, unit.lower()), unit, least, None)
    return typer.Option(parser=parser, metavar="SIZE", help=text)


def _number_parser(
    bare: Callable[[str], float],
    with_unit: Callable[[str], float],
    unit: str,
    least: float | None,
    most: float | None,
) -> Callable[[Any], float]:
    def parse(value: Any) -> float:
        try:
            number = bare(value)
        except ValueError:
            try:
                number = with_unit(value)
            except InvalidValueError as error:
                raise typer.BadParameter(str(error)) from None
        if number != number:  # noqa: PLR0124 - NaN; math.isnan overflows on a huge int
            raise typer.BadParameter(f"{value!r} is not a number such as 10{unit}")
        if least is not None and number < least:
            raise typer.BadParameter(f"{value} is out of range; the minimum is {least}{unit}")
        if most is not None and number > most:
            raise typer.BadParameter(f"{value} is out of range; the maximum is {most}{unit}")
        return number

    return parse


def reject_tildes(command: Any) -> None:
    """Make the parameters of a command tree reject a path with an unexpanded `~`."""
    for parameter in command.params:
        is_checked = isinstance(parameter.callback, partial) and parameter.callback.func is _without_tilde
        if parameter.name not in _DATA_PARAMETERS and not is_checked:
            parameter.callback = partial(_without_tilde, parameter.callback)
    for subcommand in getattr(command, "commands", {}).values():
        reject_tildes(subcommand)


def _without_tilde(callback: Callable[..., Any] | None, context: Any, parameter: Any, value: Any) -> Any:
    for each in value if isinstance(value, list | tuple) else [value]:
        if has_tilde(str(each)):
            raise typer.BadParameter(f"{each} {TILDE_PROBLEM}")
    return callback(context, parameter, value) if callback else value


def resolve_switch_values(root: Any, words: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Rewrite each `--switch=BOOLEAN` in the arguments of the command tree `root` for Typer's parser.

    Returns the arguments and a default map. The map turns off the switches that have no negative form, so
    that `--insecure=no` overrides a configuration file.
    """
    command, rewritten, rest = root, [], list(words)
    default_map: dict[str, Any] = {}
    defaults = default_map
    while rest and rest[0] != "--":
        word = rest.pop(0)
        name, equals, value = word.partition("=")
        option = next((each for each in command.params if name in (*each.opts, *each.secondary_opts)), None)
        if word in getattr(command, "commands", {}):
            command, defaults = command.commands[word], defaults.setdefault(word, {})
        elif option is not None and name.startswith("-"):
            if not option.is_flag and not equals and rest:
                rewritten.append(word)
                word = rest.pop(0)  # The value of an option is never a switch.
            elif option.is_flag and equals:
                try:
                    wanted = parse_boolean(value) == (name in option.opts)
                except InvalidValueError as error:
                    raise typer.BadParameter(str(error), param_hint=repr(name)) from None
                if not wanted and not option.secondary_opts:
                    rewritten = [each for each in rewritten if each not in option.opts]
                    defaults[option.name] = False
                    continue
                word = (option.opts if wanted else option.secondary_opts)[0]
        elif command.context_settings.get("allow_interspersed_args") is False:
            rest.insert(0, word)
            break
        rewritten.append(word)
    return [*rewritten, *rest], default_map
