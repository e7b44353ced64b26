"""The private names that `comity deploy` uses in the Python of a host, which may have any other release.

A released tool cannot be changed, so entries are only added. Each is in the form of `python_names.record`,
but has only the members and the arguments that a program uses.
"""

import re

_TARGET = {
    "delete": "self /names",
    "fail_fast": "self",
    "get_start": "self /name /size",
    "put": "self /name /data",
    "sizes": "self",
}
USED = {
    # The check that a release can start, in programs.sh
    "comity.backup:service": {},
    "comity.server:node": {},
    # The description of a release, in programs.py
    "comity:__version__": {},
    "comity.formats:versions": {},
    "comity.formats.versions:SUPPORTED": {},
    "comity.formats.versions:SUPPORTED.newest": {},
    # The programs that reach a bucket, in probe.py and agent_program.py
    "comity.backup.errors:BackupError": {"bases": ["builtins:Exception"]},
    "comity.backup.targets:Target": {"members": _TARGET},
    "comity.backup.targets:target_at": {"signature": "/url"},
    # settings_probe.py
    "comity.server.config:ServerConfig": {
        "members": {
            "data": None,
            "encryption_key": None,
            "for_replacement": "self",
            "host_config": "self /cluster",
        }
    },
    "comity.server.config:load": {"signature": "/path /flags"},
    "comity.server.encryption:DataKeys": {"signature": "/directory /source :created"},
    "comity.server.encryption:is_encrypted": {"signature": "/directory"},
    "comity.server.errors:SettingsError": {"bases": ["comity.server.errors:StartError"]},
    "comity.server.errors:StartError": {"bases": ["builtins:Exception"]},
}

_PROGRAM_IN_A_STRING = re.compile(r'^\w+ = f?"""(.*?)"""', re.MULTILINE | re.DOTALL)
_FROM = re.compile(r"\bfrom (comity[\w.]*) import (\([^)]*\)|[\w, ]+)")
_PLAIN = re.compile(r"\bimport ((?:comity\.[\w.]+(?:, )?)+)")


def imported_by(files):
    """`module:name` of what the host programs import, given the files of `ops/deploy`: path -> text."""
    found = set()
    for path, text in files.items():
        is_sent_whole = path.endswith((".sh", "probe.py", "agent_program.py"))
        for program in [text] if is_sent_whole else _PROGRAM_IN_A_STRING.findall(text):
            for module, names in _FROM.findall(program):
                found |= {f"{module}:{name.split()[0]}" for name in re.findall(r"\w[\w ]*", names)}
            for modules in _PLAIN.findall(program):
                found |= {":".join(module.rsplit(".", 1)) for module in modules.split(", ")}
    return found
