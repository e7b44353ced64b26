"""The part of `comity user add` that closes the anonymous user `default`, or keeps it on request."""

import secrets
from collections.abc import Sequence
from pathlib import Path

import typer

from comity.cli.errors import execute_or_exit, exit_on_error, fail
from comity.cli.user_changes import execute_and_warn
from comity.ops.errors import CommandError
from comity.ops.local.data_dir import (
    FRONT_PASSWORD,
    FRONT_USER,
    PROBE_PASSWORD,
    PROBE_USER,
    supervisor_pid,
    url_and_ca_of,
)
from comity.ops.login import login_in
from comity.ops.redis_connection import execute, one_node
from comity.security import users
from comity.security.rights import is_open
from comity.store.state.probe_keys import SUFFIX
from comity.system.files import replace_file

DEFAULT = "default"
_PROBE_RULES = (
    f"~*{SUFFIX.decode()} +get +set +del +select +info +keyspace|list "
    "+comity.status +comity.cluster +comity.session +comity.verdict"
)


def must_close_default(url: str, name: str, added: users.User, closes: bool) -> bool:
    """Return whether to close `default` after a user is added. Exit if the operator has yet to choose, or if
    closing would leave no administrator.
    """
    with exit_on_error("user"), one_node(url) as call:  # Names and patterns need not be text.
        if not {b"on", b"nopass"}.issubset(call("ACL", "GETUSER", DEFAULT, NEVER_DECODE=True)[1]):
            return False  # The operator needs no permission to list the users.
        lines = [line.split(b" ", 2) for line in call("ACL", "LIST", NEVER_DECODE=True)]
    known = {user: users.read(rules) for _, user, rules in lines}
    default = known.pop(DEFAULT.encode())
    if not closes:
        if is_open(default):
            fail(
                "user",
                "no user was created, because anyone could still use all keys as `default`, without a "
                "password; pass --close-default to lock such clients out, or --keep-default",
                2,
            )
        return False
    if not any(map(_is_administrator, (known | {name.encode(): added}).values())):
        fail(
            "user",
            "nothing was changed, because closing `default` would leave no administrator with a password; "
            "first run: comity user add admin '~*' '&*' +@all --close-default",
            2,
        )
    return True


def _is_administrator(user: users.User) -> bool:
    may_change_users = any("acl|setuser" in each.allowed_commands() for each in (user.root, *user.selectors))
    return user.enabled and bool(user.passwords) and may_change_users


def close_default(url: str) -> None:
    """Take all permissions from `default`, and so from its open connections too."""
    if (data := _local_cluster(url)) is not None:
        _add_own_user(url, PROBE_USER, _PROBE_RULES.split(), data / PROBE_PASSWORD, "the consistency probe")
        if any(data.glob("etcd-*.log")):
            from comity.ops.deploy.fronts import RULES

            _add_own_user(url, FRONT_USER, RULES, data / FRONT_PASSWORD, "the etcd fronts")
    execute_and_warn("user", url, "ACL", "SETUSER", DEFAULT, "reset")
    typer.echo("closed: default; from now on, log in with `comity login` or in COMITY_URL")


def _add_own_user(url: str, name: str, rules: Sequence[str], file: Path, purpose: str) -> None:
    """Create a user for a child of `comity up`, which finds the password in `file`."""
    password = secrets.token_hex(16)
    login = ("reset", "on", f"#{users.sha256_hash(password.encode())}")
    execute_or_exit("user", url, "ACL", "SETUSER", name, *login, *rules)
    try:
        replace_file(file, password.encode())
    except OSError as error:
        problem = f"the password of {name} cannot be stored in {file.parent}: {error.strerror}"
        fail("user", f"`default` is still open, because {problem}; fix that, and add --replace", 1)
    typer.echo(f"created: {name}, for {purpose} of comity up")


def _local_cluster(url: str) -> Path | None:
    """Return the data directory of the `comity up` on this machine that runs the cluster, if there is one."""
    try:
        server = execute(url, "INFO", "server")
    except CommandError:
        return None
    data = Path(str(server.get("data_dir", ""))).parent
    own_url = url_and_ca_of(data)[0] if data.is_absolute() and supervisor_pid(data) else ""
    ports = [address.rpartition(":")[2] for address in login_in(own_url)[1].split(",")] if own_url else []
    return data if str(server.get("tcp_port")) in ports else None
