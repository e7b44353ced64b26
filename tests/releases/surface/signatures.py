"""Records a signature as text, and tells whether every call that fitted it still fits."""

import inspect
from inspect import Parameter

_MARKS = {
    Parameter.POSITIONAL_ONLY: "/",
    Parameter.POSITIONAL_OR_KEYWORD: "",
    Parameter.VAR_POSITIONAL: "*",
    Parameter.KEYWORD_ONLY: ":",
    Parameter.VAR_KEYWORD: "**",
}


def record(function):
    """For example `/self key ttl= :nx= **options`: `/` positional only, `:` keyword only, `=` optional."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return None
    return " ".join(_MARKS[p.kind] + p.name + ("" if p.default is p.empty else "=") for p in parameters)


def _parse(text):
    """(mark, name, optional) of each parameter."""
    return [
        (word[: -len(word.lstrip("/:*"))], word.strip("/:*="), word.endswith("=")) for word in text.split()
    ]


def incompatibilities(recorded, current):
    """Why a call that fitted the recorded signature may not fit the current one."""
    if recorded is None or current is None:
        return
    old, new = _parse(recorded), _parse(current)
    marks = {mark for mark, _, _ in new}
    positional = [each for each in new if each[0] in ("/", "")]
    by_keyword = {each[1]: each for each in new if each[0] in ("", ":")}
    supplied = set()
    for index, (mark, name, optional) in enumerate(old):
        at_index = positional[index] if index < len(positional) else None
        if mark in ("*", "**"):
            if mark not in marks:
                yield f"no longer takes {mark}{name}"
            continue
        match = at_index if mark == "/" or name == "self" else by_keyword.get(name)
        if match is None:
            if ("*" if mark == "/" else "**") not in marks:
                yield f"lost `{name}`"
        elif mark == "" and match != at_index:
            yield f"moved `{name}`"
        if match is not None and not optional:
            supplied.add(match[1])
    for mark, name, optional in new:
        if not optional and mark not in ("*", "**") and name not in supplied:
            yield f"now needs `{name}`"
