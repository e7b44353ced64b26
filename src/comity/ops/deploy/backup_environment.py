"""Checks the file with the backup's environment variables. No message quotes it, because it holds secrets.

systemd ignores an assignment that it does not understand, such as a shell's `export NAME=VALUE`, and writes
the whole of it to the journal. No such line may reach a host.
"""

from __future__ import annotations

import re
from pathlib import Path

from comity.ops.deploy.plan import Report, refuse

_ENTRY = re.compile(
    r"""[#;][^\r\n]*
    | (?P<name>[^\s][^=\r\n]*) (?:= (?P<value>
        (?:[ \t]* (?:'[^']*' | "(?:\\.|[^"\\])*"))*
        (?: [ \t]* (?P<unclosed>['"].*) | (?P<unquoted> (?:\\.?|[^\\\r\n])* ) )
    ))?""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_NAME = re.compile(r"(?P<export>export[ \t]+)?(?P<name>[A-Za-z_]\w*)[ \t]*", re.ASCII)
_NOT_TEXT = re.compile("[\0\ud800-\udfff]")


def read(file: Path, report: Report) -> str:
    """Return the file of --backup-env as systemd needs it. Raises `CommandError` or `OSError`."""
    text = file.read_bytes().decode("utf-8-sig", "surrogateescape")
    entries = [each for each in _ENTRY.finditer(text) if each["value"] is not None]
    assigned = {each["name"].rstrip() for each in entries}
    for entry in reversed(entries):
        if _NOT_TEXT.search(entry[0]):
            refuse(f"{_place(entry, file)} is not UTF-8 text; convert the file", 2)
        if re.search(r"\n[\w \t]+=", entry["unclosed"] or ""):
            refuse(f"{_place(entry, file)} lacks a closing quote", 2)
        found = _NAME.fullmatch(entry["name"])
        if found and found["export"] and found["name"] not in assigned and not _needs_shell(entry["value"]):
            text = text[: entry.start()] + text[entry.start() + found.end("export") :]
    return without_ignored(_NOT_TEXT.sub("?", text), str(file), report)


def without_ignored(text: str, source: str, report: Report = lambda _: None) -> str:
    """Turn what systemd would ignore into comments, with a warning for each. The variables stay the same."""

    def checked(entry: re.Match[str]) -> str:
        if entry["name"] is None:
            return entry[0]
        if entry["value"] is not None and (found := _NAME.fullmatch(entry["name"])) and not found["export"]:
            if re.search(r"[ \t]#", entry["unquoted"] or ""):
                report(
                    f"warning: {_place(entry, source)} has a comment that becomes part of the value; put it "
                    "on a line of its own, or quote a value that contains #"
                )
            return entry[0]
        report(f"warning: {_place(entry, source)} is ignored; write NAME=VALUE, without a shell's syntax")
        # Before systemd 254, a backslash continues a comment.
        return "\n".join(f"# {line}".rstrip("\\") for line in entry[0].splitlines())

    return _ENTRY.sub(checked, text)


def _needs_shell(value: str) -> bool:
    """Return whether a shell might read a value differently from systemd."""
    return not re.fullmatch(r"""('[^']*'|"(\\.|[^"\\$`])*"|(?!~)[^\s'"$`;&|]*)[ \t]*""", value, re.DOTALL)


def _place(entry: re.Match[str], source: object) -> str:
    number = entry.string.count("\n", 0, entry.start()) + 1
    return f"line {number} of {source}"
