"""Settings of a node. Each is loaded from a settings file and from its environment variable."""

import functools
import inspect
import json
import tempfile
from pathlib import Path

import msgspec
from tests.releases.sources import modules

_PREFIX = "COMITY_"
_EXAMPLES = {"backend": "etcd://127.0.0.1:2379"}
"""Values for the settings whose default means "not given", and is refused if it is given."""


def _is_struct(value):
    return isinstance(value, type) and issubclass(value, msgspec.Struct)


@functools.cache
def _loader():
    """The function `(file, flags, environment) -> settings`. It is private, so it is found by its shape."""
    found = {
        function
        for module in modules()
        if any(isinstance(value, str) and value == _PREFIX for value in vars(module).values())
        for function in filter(inspect.isfunction, vars(module).values())
        if function.__module__ == module.__name__
        and len(inspect.signature(function).parameters) == 3
        and _is_struct(function.__annotations__.get("return"))
    }
    assert len(found) == 1, f"expected one function that loads the settings, found {found}"
    return found.pop()


def _tables():
    """The defaults of the top level, `[bounds]` and `[raft]`, by the prefix of their names."""
    import comity.protocols

    structs = filter(_is_struct, _loader().__globals__.values())
    return {
        "": _loader()(None, {}, {}).__class__(),
        "bounds.": next(each for each in structs if "request_bytes" in each.__struct_encode_fields__)(),
        "raft.": comity.protocols.load()["raft"].options(),
    }


def record():
    recorded = {
        prefix + name: _EXAMPLES.get(prefix + name, value)
        for prefix, defaults in _tables().items()
        for name, value in json.loads(msgspec.json.encode(defaults)).items()
        if not isinstance(value, dict)
    }
    if problems := list(check(recorded)):
        raise SystemExit("\n".join(["The release refuses its own defaults:", *problems]))
    return recorded


def check(recorded):
    for name, value in recorded.items():
        yield from _problems(name, json.dumps(value))


@functools.cache
def _problems(name, encoded):
    """Releases share most of their settings."""
    value, problems = json.loads(encoded), []
    variable = _PREFIX + name.replace(".", "_").upper()
    text = ",".join(value) if isinstance(value, list) else value
    environment = {variable: text if isinstance(text, str) else encoded}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "comity.toml")
        file.write_text(f"{name} = {encoded}\n")
        for label, arguments in ((name, (str(file), {}, {})), (variable, (None, {}, environment))):
            try:
                _loader()(*arguments)
            except Exception as error:  # noqa: BLE001 - whatever it raises, the setting does not work
                problems.append(f"setting {label} is refused: {error}")
    return problems
