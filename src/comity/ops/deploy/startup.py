"""Finds out whether a node can start: before it is stopped, and while it starts."""

from importlib.resources import files

from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.plan import refuse
from comity.ops.hosts.rendering import with_start_check

# A running node lends its view of the file system, from which its unit hides /home and /root.
_CHECK = """python=$(python_of "${4:-$(present_program)}")
process=$(systemctl show --value --property MainPID "$1")
enter=; [ "$process" = 0 ] || enter="nsenter --mount --target $process"
$enter true 2>/dev/null || enter=
exec $enter setpriv --reuid "$1" --regid "$1" --init-groups "${python:-python3}" -I -c "$5" \\
    "$2" "$3" "$process" "${4:+values-only}"
"""


def settings_error(node: Node, text: str, program: str = "") -> str:
    """Return why the host's release would not start with these settings, or "". This changes nothing.

    Another `program` is asked only whether it knows the settings and their values.
    """
    folder, service = files("comity.ops.deploy.remote"), node.service
    output = node.host.run(
        f"\n{folder.joinpath('programs.sh').read_text()}\n{_CHECK}",
        service.name,
        service.settings,
        service.data,
        program,
        folder.joinpath("settings_probe.py").read_text(),
        stdin=text.encode(),
    )
    return output.rpartition("\0")[2].strip()  # A protocol plugin may print something first.


def check_kept_settings(deployment: Deployment, node: Node, program: str) -> None:
    """Refuse to give an installed node new data if `program` rejects the settings that its host keeps."""
    found = deployment.facts(node).node
    if found.has_unit and found.settings and (error := settings_error(node, found.settings, program)):
        refuse(f"{node} would not start: {error}", 2)


def update_unit(node: Node) -> None:
    """Give a unit from an earlier release the check that makes `systemctl restart` report a failure."""
    unit = node.host.read(node.service.unit)
    if (updated := with_start_check(unit)) != unit:
        node.host.write(node.service.unit, updated.encode())
    script = (
        '[ "$(systemctl show --value --property NeedDaemonReload "$1")" = no ] || systemctl daemon-reload'
    )
    node.host.run(script, node.service.name)
