"""Keeps the operator's profile in step with a deployment."""

import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.errors import CommandError
from comity.ops.login import Login
from comity.ops.profile import has_profile, profile_path, read_profile, save_profile
from comity.ops.redis_connection import execute
from comity.server.pki_dir import ADMIN, ADMIN_PASSWORD_FILE
from comity.server.tls import CA_CERTIFICATE_FILE
from comity.system.files import move, replace_file


def saved_login(deployment: Deployment) -> Login | None:
    """Return the login in the profile, if that is a profile of this cluster."""
    with suppress(ValueError, OSError):
        if (found := read_profile()) and deployment.is_ours(Path(found[0].ca).read_text()):
            return found[0]
    return None


def keep_password(deployment: Deployment, password: str) -> None:
    """Store the password of the user `admin` in the PKI directory."""
    replace_file(deployment.path / ADMIN_PASSWORD_FILE, f"{password}\n".encode())


def create_profile(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Save a profile that works. If no known password does, give the user `admin` a further one."""
    login = saved_login(deployment)
    if login is None or _login_error(login, nodes):
        login = _stored_login(deployment)
    if login is None or _login_error(login, nodes):
        keep_password(deployment, secrets.token_urlsafe(18))
        login = added = _stored_login(deployment)
        assert added is not None
        deployment.cluster.execute("ACL", "SETUSER", ADMIN, f">{added.password}")
        deployment.report(f"  the user {ADMIN} has a further password, which is in {ADMIN_PASSWORD_FILE}")
        deployment.cluster.wait(lambda: _login_error(added, nodes))
    assert login is not None
    if has_profile() and saved_login(deployment) is None:
        names = (Path(f"{profile_path()}.{number}") for number in range(1, 1 << 30))
        move(profile_path(), aside := next(each for each in names if not each.exists()))
        deployment.report(f"  the profile of another cluster is now {aside}; select it with COMITY_PROFILE")
    _save(deployment, login, nodes)


def update_profile(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Put the nodes' addresses into the profile, if it is this cluster's."""
    if login := saved_login(deployment):
        _save(deployment, login, nodes)


def _stored_login(deployment: Deployment) -> Login | None:
    file, authority = deployment.path / ADMIN_PASSWORD_FILE, str(deployment.path / CA_CERTIFICATE_FILE)
    return Login(True, ADMIN, file.read_text().strip(), authority) if file.exists() else None


def _login_error(login: Login, nodes: Sequence[Node]) -> str:
    options = dict(login.options) | {"ssl_ca_certs": login.ca}
    try:
        execute(login._replace(options=tuple(options.items())).url(_addresses(nodes)), "PING")
    except CommandError as error:
        return str(error)
    return ""


def _addresses(nodes: Sequence[Node]) -> str:
    return ",".join(each.redis for each in nodes)


def _save(deployment: Deployment, login: Login, nodes: Sequence[Node]) -> None:
    try:
        path = save_profile(login.url(_addresses(nodes)), Path(login.ca))
    except ValueError as error:
        raise CommandError(str(error), 1) from None
    deployment.report(f"  saved {path}")
    if os.environ.get("COMITY_URL"):
        deployment.report("  COMITY_URL is set, and overrides the profile; unset it")
