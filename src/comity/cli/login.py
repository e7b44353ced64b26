"""`comity login` and `comity logout`: save and delete the profile."""

import os
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.cli.password_input import ask_password
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, is_profile_hidden
from comity.ops.errors import CommandError
from comity.ops.login import Login, login_in, parse_url_option, use
from comity.ops.node_choice import Standing, rank_nodes
from comity.ops.node_status import STATUS_TIMEOUT_S, NoNodeReachableError, query_addresses
from comity.ops.own_node import ca_of, own_settings
from comity.ops.profile import delete_profile, profile_path, save_profile
from comity.ops.redis_connection import connect, explain_error

DEFAULT_CA = Path("comity-secrets/ca.crt")


def login(
    url: Annotated[
        str,
        typer.Argument(help="Redis address of a node, or several. Uses TLS unless it starts with redis://."),
    ],
    user: Annotated[str, typer.Option(help="User name. Defaults to admin.")] = "",
    ca: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            help=f"CA certificate. Defaults to COMITY_CA, {DEFAULT_CA}, or that of this machine's node.",
        ),
    ] = None,
    cert: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            help="Log in with this client certificate, NAME.crt. Its key is NAME.key, or in the same file.",
        ),
    ] = None,
) -> None:
    """Save a cluster and a login in your profile, for later commands and `comity.connect()`.

    Prompts for the password, or reads it from standard input if that is not a terminal. The profile is
    saved only if the cluster accepts the login, and only you can read it.

    \b
    Example:
      comity login 10.0.0.1
      comity login 10.0.0.1 --user analyst --ca ca.crt
    """
    try:
        given, addresses = _parse(url if "://" in url else f"rediss://{url}", ca, cert)
        if not given.password and (user or not given.is_certificate_only):
            # This also reports an unreachable cluster before the prompt.
            is_open = _is_accepted(given, addresses) and bool(_responding_members(addresses))
            if user or not is_open:
                user = user or "admin"
                password = ask_password("login", "comity login URL", f"password of {user}")
                given = given._replace(user=user, password=password)
        if not _is_accepted(given, addresses):
            wrong = "user name or password" if given.password else "certificate"
            fail("login", f"the cluster does not accept this {wrong}. Nothing was saved", 1)
        hosts = ",".join(dict.fromkeys([*addresses, *_responding_members(addresses)]))
        path = save_profile(given.url(hosts), Path(given.ca) if given.ca else None)
    except CommandError as error:
        fail("login", str(error), error.exit_code)
    except ValueError as error:
        fail("login", str(error), 2)
    except OSError as error:
        fail("login", f"cannot write the profile {profile_path()}: {error.strerror}", 1)
    as_user = f" as {given.user}" if given.user else ""
    typer.echo(f"saved in {path}: {hosts}{as_user}")
    if os.environ.get("COMITY_URL"):
        typer.echo("warning: commands use COMITY_URL instead, until you unset it", err=True)
    elif is_profile_hidden():
        typer.echo(f"warning: in this directory, commands use ./{DEFAULT_DATA_DIR} instead", err=True)


def logout() -> None:
    """Delete your profile. The password stays valid.

    \b
    Example:
      comity logout
    """
    try:
        typer.echo(f"deleted: {profile_path()}" if delete_profile() else "there is no profile")
    except OSError as error:
        fail("logout", f"cannot delete the profile {profile_path()}: {error.strerror}", 1)


def _parse(url: str, ca: Path | None, cert: Path | None) -> tuple[Login, list[str]]:
    """Return the login and the addresses that the arguments give. Raises `ValueError`."""
    if parse_url_option(url, "the URL").database:
        raise ValueError("a profile cannot select a database; remove the number from the URL")
    given, hosts = login_in(url, str(ca or ""))
    if not given.secure and (ca or cert):
        raise ValueError("--ca and --cert need TLS; use rediss://")
    if given.secure and not given.ca:
        given = given._replace(ca=str(DEFAULT_CA) if DEFAULT_CA.is_file() else ca_of(own_settings()))
    if cert:
        key = cert.with_suffix(".key")
        files = ("ssl_certfile", str(cert)), ("ssl_keyfile", str(key if key.exists() else cert))
        given = given._replace(options=(*given.options, *files))
        parse_url_option(given.url(hosts), "the URL")
    return given, hosts.split(",")


def _responding_members(addresses: list[str]) -> list[str]:
    """Return the Redis addresses of the members that respond, or none if the user may not ask for them."""
    try:
        return [each.redis for each in query_addresses(addresses, any_release=True) if each.status]
    except NoNodeReachableError:
        return []


def _is_accepted(given: Login, addresses: list[str]) -> bool:
    """Return whether the best node that responds accepts the login. Raises `CommandError`."""
    import redis

    use(given)
    errors = []
    for address, standing, problem in rank_nodes(addresses, lambda each: connect(each, STATUS_TIMEOUT_S)):
        if standing == Standing.UNREACHABLE:
            errors.append(f"{address}: {explain_error(problem)}")
            continue
        try:
            with connect(address) as client:
                client.ping()
        except redis.AuthenticationError:
            return False
        except redis.exceptions.NoPermissionError:
            return True
        except (redis.RedisError, OSError) as error:
            errors.append(f"{address}: {explain_error(error)}")
        else:
            return True
    raise CommandError(f"{'; '.join(errors)}. Nothing was saved", 1)
