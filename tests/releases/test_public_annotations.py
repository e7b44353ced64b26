"""The annotations of every public name can be evaluated, as documentation tools and validators do."""

import inspect
from annotationlib import get_annotations

from tests.releases.surface.python_names import PAGE, find, listed_in


def annotated_parts(path, thing):
    """Yield the name and the object of a public function, or of a class and its public members."""
    if inspect.isfunction(thing) or inspect.isclass(thing):
        yield path, thing
    for base in thing.__mro__ if inspect.isclass(thing) else ():
        if base.__module__.startswith("comity."):
            yield f"{path} ({base.__name__})", base
            for name, member in vars(base).items():
                function = getattr(member, "fget", None) or getattr(member, "__func__", member)
                if inspect.isfunction(function) and (name[0] != "_" or name.endswith("__")):
                    yield f"{path}.{name}", function


def failures(things):
    for path, thing in things.items():
        for name, part in annotated_parts(path, thing):
            try:
                get_annotations(part)
            except (NameError, TypeError, AttributeError) as error:
                yield f"{name}: {error}"


def test_annotations_of_public_names_can_be_evaluated():
    things = {path: find(path) for path in sorted(listed_in(PAGE.read_text()))}
    assert "comity.blocks:ReplicatedObject" in things
    assert list(failures(things)) == []


def test_check_finds_a_name_that_is_imported_only_for_type_checkers():
    class Public:
        __module__ = "comity.example"

        def method(self, value: Missing): ...  # noqa: F821

    assert list(failures({"Public": Public})) == ["Public.method: name 'Missing' is not defined"]
