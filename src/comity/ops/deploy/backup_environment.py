"""Checks the file with the backup's environment variables. No message quotes it, because it holds secrets.

systemd ignores an assignment that it does not understand, such as a shell's `export NAME=VALUE`, and writes
the whole of it to the journal. No such line may reach a host.
"""

import re
from pathlib import Path

from comity.ops.deploy.plan import Report, refuse
from comity.parsing import MAX_SETTINGS_BYTES, UnreadableText, read_text

_ENTRY = re.compile(
    r"""[#;][^\r\n]*
    | (?P<name>[^\s][^=\r\n]*) (?:= (?P<value>
        (?:[ \t]* (?:'[^']*' | "(?:\\.|[^"\\])*"))*
        (?: [ \t]* (?P<unclosed>['"].*) | (?P<unquoted> (?:\\.?|[^\\\r\n])* ) )
    ))?""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_NAME = re.compile(r"(?P<export>export[ \t]+)?(?P<name>[A-Za-z_]\w*)[ \t]*", re.ASCII)
_IGNORED = "is ignored by systemd; write NAME=VALUE, without a shell's syntax"
_COMMENT_IN_VALUE = (
    "has a comment that becomes part of the value; put it on a line of its own, or quote a value that "
    "contains #"
)


def read(file: Path) -> str:
    """Return the file of --backup-env as systemd needs it. Raises `CommandError` or `OSError`."""
    try:
        text = read_text(file, MAX_SETTINGS_BYTES)
    except UnreadableText as error:
        refuse(str(error), 2)
    entries = [each for each in _ENTRY.finditer(text) if each["value"] is not None]
    assigned = {each["name"].rstrip() for each in entries}
    for entry in reversed(entries):
        if re.search(r"\n[\w \t]+=", entry["unclosed"] or ""):
            refuse(f"{_place(entry, file)} lacks a closing quote", 2)
        found = _NAME.fullmatch(entry["name"])
        if found and found["export"] and found["name"] not in assigned and not _needs_shell(entry["value"]):
            text = text[: entry.start()] + text[entry.start() + found.end("export") :]
    for entry in _ENTRY.finditer(text):
        if problem := _problem(entry):
            refuse(f"{_place(entry, file)} {problem}", 2)
    return text


def without_ignored(text: str, source: str, report: Report = lambda _: None) -> str:
    """Turn what systemd ignores in a host's file into comments, with a warning for each. The variables stay
    the same.
    """

    def checked(entry: re.Match[str]) -> str:
        if problem := _problem(entry):
            report(f"warning: {_place(entry, source)} {problem}")
        if problem != _IGNORED:
            return entry[0]
        # Before systemd 254, a backslash continues a comment.
        return "\n".join(f"# {line}".rstrip("\\") for line in entry[0].splitlines())

    return _ENTRY.sub(checked, re.sub(r"\r(?!\n)", "\n", text))


def _problem(entry: re.Match[str]) -> str:
    """Return why an entry does not mean to systemd what it seems to, or ""."""
    if entry["name"] is None:
        return ""
    if entry["value"] is None or not (found := _NAME.fullmatch(entry["name"])) or found["export"]:
        return _IGNORED
    return _COMMENT_IN_VALUE if re.search(r"[ \t]#", entry["unquoted"] or "") else ""


def _needs_shell(value: str) -> bool:
    """Return whether a shell might read a value differently from systemd."""
    return not re.fullmatch(r"""('[^']*'|"(\\.|[^"\\$`])*"|(?!~)[^\s'"$`;&|]*)[ \t]*""", value, re.DOTALL)


def _place(entry: re.Match[str], source: object) -> str:
    number = entry.string.count("\n", 0, entry.start()) + 1
    return f"line {number} of {source}"
