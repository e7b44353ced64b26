"""Keeps the secrets of a command line out of the process list, which every account of the machine can read.

A process that was given one executes itself again, before the slow imports. Its command line then has `***`
in place of each secret. The real arguments travel in the environment, which only the owner can read.
"""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import NoReturn

from comity.security.redaction import redact_url
from comity.system.containers import hold_sigterm

VARIABLE_PREFIX = "_COMITY_ARGUMENT_"
"""Followed by an argument's position, it names the variable that carries that argument."""
_OPTION_AND_VALUE = re.compile(r"(--[\w-]+=|)(.*)", re.DOTALL)
_LOGIN_WITHOUT_SCHEME = re.compile(r"[^:]*:.*@", re.DOTALL)
_WEBHOOK = re.compile(r"(https?://[^/?\s]*[/?]).+", re.DOTALL | re.IGNORECASE)
_NAMED_SECRET = re.compile(r"((?:^[<>]|(?:password|secret|token)\s*=)).+", re.DOTALL | re.IGNORECASE)
"""An ACL rule with a password, or a setting such as that of a backend's connection string."""
_SECRET_OPTIONS = frozenset({"--join-token"})
_WORDS_BEFORE_SECRETS = frozenset({"auth", "auth2", "requirepass", "masterauth", "primaryauth"})
"""The words of Redis commands and settings after which a password follows, at once or after a user name."""


def shown_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the arguments as the process list may show them, one for each."""
    shown = []
    for place, each in enumerate(arguments):
        option, value = _OPTION_AND_VALUE.findall(each)[0]
        before = [word.lower() for word in arguments[max(place - 2, 0) : place]]
        names = [option.rstrip("="), *before[-1:]]
        is_secret = not (_SECRET_OPTIONS.isdisjoint(names) and _WORDS_BEFORE_SECRETS.isdisjoint(before))
        shown.append(option + ("***" if is_secret else _shown(value)))
    return shown


def _shown(value: str) -> str:
    if not value.startswith((">", "<")) and ("://" in value or _LOGIN_WITHOUT_SCHEME.match(value)):
        return _WEBHOOK.sub(r"\1***", redact_url(value))
    return _NAMED_SECRET.sub(r"\1***", value)


def hide_secrets() -> None:
    """Return once the process list shows no secret, and `sys.argv` has the real arguments."""
    given = sys.argv[1:]
    real = [os.environ.pop(f"{VARIABLE_PREFIX}{place}", each) for place, each in enumerate(given)]
    sys.argv[1:] = sys.orig_argv[len(sys.orig_argv) - len(given) :] = real
    if real == given and shown_arguments(real) != given:
        execute_again({})


def execute_again(variables: Mapping[str, str]) -> NoReturn:
    """Run this command line again in this process, with more variables. Raise `OSError`."""
    start = len(sys.orig_argv) - len(sys.argv[1:])
    real = sys.orig_argv[start:]
    shown = shown_arguments(real)
    carried = {f"{VARIABLE_PREFIX}{place}": each for place, each in enumerate(real) if each != shown[place]}
    hold_sigterm()
    command = [sys.executable, *sys.orig_argv[1:start], *shown]
    os.execve(sys.executable, command, {**os.environ, **variables, **carried})  # noqa: S606
