"""Finds the types and constants that are stored or sent, without a list of Python names to keep up."""

import ast
import builtins
import re
import struct
import typing

import msgspec
from tests.releases.sources import callee, literals, module_names, modules, nodes, syntax_tree

import comity.protocols

NUMBERED = re.compile(r"(KIND|FAMILY)_[A-Z_]+|[A-Z_]+_KIND")
"""Constants that number message kinds, value types and the key families of the storage engine."""

STORED_WORDS = {"active", "copying", "sealed", "clearing", "whole", "partial", "data", "hash", "range"}
"""Values of stored `str` fields: keyspace states, migration stages, kinds of backup pack, partitioning."""

DECODERS = (msgspec.msgpack.Decoder, msgspec.json.Decoder)


def label(module_name, name):
    return f"{module_name.removeprefix('comity.')}.{name}"


def is_struct(value):
    return isinstance(value, type) and issubclass(value, msgspec.Struct)


def structs():
    """Every struct class that a module defines at its top level."""
    return [
        value
        for module in modules()
        for value in dict.fromkeys(filter(is_struct, vars(module).values()))
        if value.__module__ == module.__name__
    ]


def _called(module, call):
    """What a call of `name(...)` or `module.name(...)` calls, if the module's globals tell."""
    match call.func:
        case ast.Name(name):
            return vars(module).get(name)
        case ast.Attribute(ast.Name(owner), name):
            return getattr(vars(module).get(owner), name, None)
    return None


def written_structs():
    """Structs that may be encoded without any decoder naming them.

    These are the array-like and tagged structs, the direct arguments of an `encode` call, and the options of
    protocols, which the catalogue stores by name. A base class counts only if the code instantiates it.
    """
    found = {each.options for each in comity.protocols.load().values()}
    for module in modules():
        for call in nodes(module.__name__, ast.Call):
            if callee(call).endswith("encode"):
                found |= {
                    value
                    for each in call.args
                    if isinstance(each, ast.Call) and is_struct(value := _called(module, each))
                }
    bases = {base for each in structs() for base in each.__mro__[1:]}
    for each in structs():
        config = each.__struct_config__
        if (config.array_like or config.tag is not None) and each not in bases:
            found.add(each)
    return [each for each in structs() if each in found]


def instantiated_bases(classes):
    """Base classes that the code instantiates itself, such as one that is written and read as a subclass."""
    bases = {base for each in classes for base in each.__mro__[1:]}
    called = {
        value
        for module in modules()
        for call in nodes(module.__name__, ast.Call)
        if is_struct(value := _called(module, call))
    }
    return [each for each in structs() if each in bases and each in called]


def _evaluate_type(module, expression):
    """The type that an expression denotes, or None if it depends on local variables."""
    names = {each.id for each in ast.walk(expression) if isinstance(each, ast.Name)}
    if any(isinstance(each, ast.Call) for each in ast.walk(expression)):
        return None
    if not all(name in vars(module) or hasattr(builtins, name) for name in names):
        return None
    value = eval(ast.unparse(expression), dict(vars(module)))
    return value if isinstance(value, type) or typing.get_origin(value) else None


def _type_argument(call):
    given = [each.value for each in call.keywords if each.arg == "type"]
    if callee(call) == "Decoder":
        return next(iter([*call.args, *given]), None)
    return given[0] if callee(call) == "decode" and given else None


def _scopes(module_name):
    """(name, calls, parameters) of each function, and of each assignment outside a function."""
    pending = list(syntax_tree(module_name).body)
    while pending:
        node = pending.pop(0)
        if isinstance(node, ast.ClassDef):
            pending += node.body
            continue
        calls = [each for each in ast.walk(node) if isinstance(each, ast.Call)]
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name, calls, [each.arg for each in node.args.args if each.arg not in ("self", "cls")]
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            yield ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target), calls, []


def decoded_types():
    """(label, type) of everything given to a decoder, directly or through a function that passes it on."""
    scopes = [(module, *scope) for module in modules() for scope in _scopes(module.__name__)]
    forwarders = {
        name: parameters.index(argument.id)
        for _, name, calls, parameters in scopes
        for argument in map(_type_argument, calls)
        if isinstance(argument, ast.Name) and argument.id in parameters
    }
    for module, name, calls, _ in scopes:
        for call in calls:
            argument = _type_argument(call)
            if argument is None and forwarders.get(callee(call), len(call.args)) < len(call.args):
                argument = call.args[forwarders[callee(call)]]
            if argument is not None and (found := _evaluate_type(module, argument)) is not None:
                yield label(module.__name__, name), found
    for module in modules():  # Tables of decoders are built in loops, which the syntax does not resolve.
        for name, table in vars(module).items():
            for each in table.values() if isinstance(table, dict) else ():
                if isinstance(decoder := getattr(each, "__self__", each), DECODERS):
                    yield label(module.__name__, name), decoder.type


def _module_constants():
    """(label, name, value) of each global, in the module that assigns it."""
    for module in modules():
        for node in syntax_tree(module.__name__).body:
            if isinstance(node, ast.Assign | ast.AnnAssign):
                for each in ast.walk(node):
                    if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
                        yield label(module.__name__, each.id), each.id, vars(module).get(each.id), node.value


def constants():
    """(label, kind, value) of kind numbers, stored words and binary layouts."""
    for where, name, value, expression in _module_constants():
        if isinstance(value, int) and NUMBERED.fullmatch(name):
            yield where, "number", value
        elif isinstance(value, str) and value in STORED_WORDS:
            yield where, "word", value
        elif isinstance(layout := getattr(value, "__self__", value), struct.Struct) and any(
            isinstance(each, ast.Call) for each in ast.walk(expression)
        ):
            yield where, "layout", layout.format


def command_names():
    """Every `COMITY.*` command. Logs and backups hold some of them, and nodes send the others."""
    texts = (text for name in module_names() for text in literals(name))
    return sorted({found[0] for text in texts if (found := re.match(r"COMITY\.[A-Z]+\b", text))})


def derived_tags():
    """Classes whose tag msgspec computes from the class name, as with `tag=True` or `tag=str.lower`."""
    found = []
    for module in modules():
        for node in nodes(module.__name__, ast.ClassDef):
            for keyword in node.keywords:
                if keyword.arg not in ("tag", "tag_field"):
                    continue
                tag = next((each.value for each in node.keywords if each.arg == "tag"), ast.Constant(True))
                value = eval(ast.unparse(tag), dict(vars(module)))
                if value is True or callable(value):
                    found.append(label(module.__name__, node.name))
    return sorted(set(found))
