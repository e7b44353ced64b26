"""Fills in the installer and the units, and quotes users' text for each kind of file."""

import shlex
from collections.abc import Iterable
from importlib.resources import files
from pathlib import Path

from comity.ops.hosts.layout import NODE_SERVICE, Service
from comity.system.files import replace_file

INSTALLER = "install.sh"


def template(name: str) -> str:
    """Return a file of this package."""
    return files("comity.ops.hosts").joinpath(name).read_text()


def node_unit(service: Service) -> str:
    """Return a node's unit. The template is that of `NODE_SERVICE`."""
    text = template(f"{NODE_SERVICE.name}.service")
    for before in ("User=", "StateDirectory=", "/run/", "/etc/", "/var/lib/"):
        text = text.replace(before + NODE_SERVICE.name, before + service.name)
    return text


def with_start_check(unit: str) -> str:
    """Add the template's ExecStartPost to a node's unit from an earlier release, and keep all else."""
    text, anchor = node_unit(NODE_SERVICE), "\nStateDirectory="
    check = text[text.index("\n", text.index("ExecStart=")) : text.index(anchor)]
    return unit if "$$MAINPID" in unit else unit.replace(anchor, check + anchor, 1)


def write_installer(
    folder: Path,
    service: Service,
    own_id: str,
    *,
    lineage: Iterable[int] = (),
    add_command: str = "",
    archive: str = "",
    per_host: int = 1,
) -> None:
    """Write the installer for a node ID or for "backup".

    `lineage` has the node's IDs before and after rebuilds. `add_command` prints the join token, if the node
    needs one. `archive` is a directory that the service must be able to write to. `per_host` nodes divide
    the host's memory.
    """
    values = {
        "id": own_id,
        "service": service.name,
        "unit": service.unit,
        "secrets": service.secrets,
        "settings": service.settings,
        "data": service.data,
        "lineage": " ".join(map(str, lineage)),
        "add_command": add_command,
        "archive": archive,
        "per_host": str(per_host),
    }
    lines = "\n".join(f"{name}={shlex.quote(value)}" for name, value in values.items())
    replace_file(folder / INSTALLER, template(INSTALLER).replace("# @VALUES@", lines).encode(), 0o700)


def install_command(folder: Path, host: str, *options: str) -> str:
    """Return the shell command that installs a folder on a host."""
    return shlex.join([str(folder / INSTALLER), *options, f"root@{host}"])


def toml_string(text: str) -> str:
    """Quote any text for TOML."""
    escaped = (each if each.isprintable() else f"\\U{ord(each):08x}" for each in _quoted(text, '\\"'))
    return "".join(escaped)


def environment_value(text: str) -> str:
    """Quote printable text for an EnvironmentFile of systemd."""
    return _quoted(text, '\\"$`')


def unit_path(text: str) -> str:
    """Quote a printable path for a list of paths in a unit."""
    return _quoted(text, '\\"').replace("%", "%%")


def _quoted(text: str, special: str) -> str:
    return '"' + "".join(f"\\{each}" if each in special else each for each in text) + '"'
