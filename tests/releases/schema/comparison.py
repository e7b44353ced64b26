"""Compares two descriptions by their shapes on the wire, so that Python names are free to change.

Shapes alone cannot show that two integer fields, or the tags of two similar messages, were swapped. Names
serve as evidence there: a name that occurs in both descriptions must keep its meaning.
"""

import difflib
import hashlib

from tests.releases.schema.description import REFERENCE

_REPEATABLE = ("type", "word", "layout")
"""Kinds that several modules may declare or share, so that the number of declarations does not matter."""


def _own_shape(entry):
    return "\n".join([entry.kind, entry.heading, *entry.lines])


def _deepened(entries, shapes):
    """A digest for each label, of the entry with each reference replaced by the shape that it refers to."""
    texts = {each.label: REFERENCE.sub(lambda found: shapes[found[1]], _own_shape(each)) for each in entries}
    return {label: hashlib.sha256(text.encode()).hexdigest() for label, text in texts.items()}


def _shapes(recorded, current):
    """For both descriptions, a digest for each label. Entries with equal digests are alike at any depth.

    References form cycles, so each round follows them one step further, until it tells no more entries apart.
    """
    old, new = ({each.label: "?" for each in entries} for entries in (recorded, current))
    while True:
        distinct = len({*old.values(), *new.values()})
        old, new = _deepened(recorded, old), _deepened(current, new)
        if len({*old.values(), *new.values()}) == distinct:
            return old, new


def _moved_names(old, new):
    return [
        name for index, name in enumerate(old.names) if name in new.names and new.names.index(name) != index
    ]


def _likeness(old, new):
    """Orders candidate pairs: the same label, then the same class name, then most field names in place."""
    (old_module, _, old_name), (new_module, _, new_name) = (each.label.rpartition(".") for each in (old, new))
    in_place = sum(a == b for a, b in zip(old.names, new.names, strict=False))
    return (
        old.label == new.label,
        old_name == new_name,
        in_place,
        not _moved_names(old, new),
        old_module == new_module,
    )


def _pair(old, new, fits):
    """Takes the best fitting pairs out of both dictionaries."""
    candidates = [(a, b) for a in old.values() for b in new.values() if fits(a, b)]
    for a, b in sorted(candidates, key=lambda pair: _likeness(*pair), reverse=True):
        if a.label in old and b.label in new:
            yield old.pop(a.label), new.pop(b.label)


def _diff(old, new):
    lines = difflib.unified_diff(old.text().splitlines(), new.text().splitlines(), lineterm="", n=0)
    return "\n".join([f"changed: {new.label}", *(f"  {line}" for line in list(lines)[2:] if line[0] != "@")])


def differences(recorded, current):
    """One text for each difference on disk or on the wire."""
    old_shapes, new_shapes = _shapes(recorded, current)
    old, new = ({each.label: each for each in entries} for entries in (recorded, current))

    def same_shape(a, b):
        return old_shapes[a.label] == new_shapes[b.label]

    def same_outline(a, b):
        return REFERENCE.sub("", _own_shape(a)) == REFERENCE.sub("", _own_shape(b))

    def same_constant_name(a, b):
        return a.kind == b.kind == "number" and a.label.rpartition(".")[2] == b.label.rpartition(".")[2]

    pairs = list(_pair(old, new, lambda a, b: a.label == b.label))
    pairs += [*_pair(old, new, same_constant_name), *_pair(old, new, same_shape)]
    found, containers = [], []
    for a, b in pairs:
        if not same_shape(a, b):
            (containers if same_outline(a, b) else found).append(_diff(a, b))
        elif moved := _moved_names(a, b):
            found.append(f"reordered: {', '.join(moved)} of {b.label}")
    for verb, entries, shapes, others in (
        ("removed", old, old_shapes, set(new_shapes.values())),
        ("added", new, new_shapes, set(old_shapes.values())),
    ):
        found += [
            f"{verb}: {each.text()}"
            for each in entries.values()
            if each.kind not in _REPEATABLE or shapes[each.label] not in others
        ]
    # An entry that only contains a changed one is not worth reporting beside the cause.
    return found or containers
