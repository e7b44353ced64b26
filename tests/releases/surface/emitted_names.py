"""Error codes, alert names and log event names.

Most of them appear only under faults, so they are read from the literals in the source.
"""

import ast
import re
from fnmatch import fnmatchcase
from functools import cache

from tests.releases.sources import CHECKOUT, callee, literals, module_names, nodes, text_of

_TOOLS = re.compile(r"comity\.(checkers|client|console|cli|course|explorer|lab|simulator|workbench)\b")
_WORDS_OF_SEARCH_ERRORS = {"ALTER", "LOAD", "MISSING"}
"""The errors of RediSearch have no code, and some start with a word in capitals."""
_INTERNAL_ERRORS = {"CHANGED", "CLOSED", "CONFLICT", "FORGOTTEN", "LOCKED", "REFUSED", "REPLAY", "TOLD"}
"""Replies between nodes, which clients do not see, and the exception of a closed embedded store."""
_LOG_FUNCTIONS = ("note", "log_event")
_OTHER_NOTES = re.compile(r"audit|spans|spikes|latency|traces|tracing|detectors")
"""Receivers and modules whose `note` does not write to the log."""


def _server_modules():
    return [name for name in module_names() if not _TOOLS.match(name)]


@cache
def error_codes():
    """The first word of each error reply: a `-CODE text` literal, `CODE text` given to an error, or
    `CODE text` that says that nothing was done.
    """
    codes = set()
    for module in _server_modules():
        for text in literals(module):
            codes.update(re.findall(r"^-([A-Z]{3,}) ", text))
            codes.update(re.findall(r"^([A-Z]{3,}) .*: nothing was done", text))
        for call in nodes(module, ast.Call):
            if re.search(r"^(error|Denial|CommandError|ScriptError)$", callee(call)):
                for text in (text for each in call.args for text in _possible_texts(module, each)):
                    codes.update(re.findall(r"^([A-Z]{3,}) ", text))
    return codes - _INTERNAL_ERRORS - _WORDS_OF_SEARCH_ERRORS


def alert_names():
    """The headings of the generated alert reference that are also literals in the source."""
    page = CHECKOUT / "docs" / "reference" / "alerts.md"
    headings = re.findall(r"^## ([a-z-]+)$", page.read_text(), re.MULTILINE) if page.exists() else []
    return set(headings) & {text for module in _server_modules() for text in literals(module)}


def _possible_texts(module, node):
    """The texts that an expression may give, with `*` for a part that is known only at run time."""
    match node:
        case ast.Constant() if text := text_of(node):
            return [text]
        case ast.IfExp():
            return _possible_texts(module, node.body) + _possible_texts(module, node.orelse)
        case ast.BinOp(op=ast.Add()):
            return [
                a + b for a in _possible_texts(module, node.left) for b in _possible_texts(module, node.right)
            ]
        case ast.BinOp(op=ast.Mod()):
            return _possible_texts(module, node.left)
        case ast.Call(func=ast.Attribute(value=text, attr="encode"), args=[]):
            return _possible_texts(module, text)
        case ast.JoinedStr():
            return ["".join(text_of(each) or "*" for each in node.values)]
        case ast.Name(name):
            # The nearest assignment above the use. That is a constant, or a local variable just before.
            for each in sorted(nodes(module, ast.Assign), key=lambda each: -each.lineno):
                near = each.col_offset == 0 or node.lineno - each.end_lineno <= 2
                if near and each.end_lineno < node.lineno and getattr(each.targets[0], "id", "") == name:
                    return _possible_texts(module, each.value)
    return ["*"]


@cache
def _first_arguments():
    """(module, call, text) for each text that a call may get as its first argument."""
    return [
        (module, call, text)
        for module in _server_modules()
        for call in nodes(module, ast.Call)
        if call.args
        for text in _possible_texts(module, call.args[0])
        if re.search(r"[a-z]", text)
    ]


def _receiver(module, call):
    """Whose method is called: the text before the dot, or the module for a method of `self`."""
    receiver = ast.unparse(call.func).rpartition(".")[0]
    return module if receiver == "self" else receiver


def log_events(known=()):
    """The names of log events. A function that gets several `known` names counts as a log function too."""
    arguments = _first_arguments()
    received = {}
    for _, call, text in arguments:
        if text in known and " " in text:
            received.setdefault(callee(call).lstrip("_"), set()).add(text)
    functions = {*_LOG_FUNCTIONS, *(name for name, texts in received.items() if len(texts) > 3)}
    return {
        text
        for module, call, text in arguments
        if (
            callee(call).lstrip("_") in functions
            or (module.endswith(".event_log") and callee(call) == "record")
        )
        and (text in known or not _OTHER_NOTES.search(_receiver(module, call)))
    }


def record():
    kinds = {"error code": error_codes(), "alert": alert_names(), "log event": log_events()}
    return sorted(f"{kind}: {name}" for kind, names in kinds.items() for name in names)


def check(recorded):
    pairs = [each.split(": ", 1) for each in recorded]
    texts = [text for module in _server_modules() for text in literals(module)]
    current = {
        "error code": {found[1] for text in texts if (found := re.match(r"-?([A-Z]{3,}) ", text))},
        "alert": alert_names(),
        "log event": log_events({name for kind, name in pairs if kind == "log event"}),
    }
    return [
        f"{kind}: {name} is gone"
        for kind, name in pairs
        if not any(fnmatchcase(name, each) for each in current[kind])
    ]
