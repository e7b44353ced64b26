"""Calls the functions of `agent_program` on a host."""

import json
from contextlib import AbstractContextManager
from importlib.resources import files
from typing import IO

import msgspec

from comity.ops.deploy.host import Host

_SCRIPT = """exec python3 -I -S -c 'import json, os; exec(json.loads(os.environ.pop("DEPLOY_PROGRAM")))'"""


def call[T](host: Host, result: type[T], function: str, *arguments: object, **secrets: str) -> T:
    """Return a function's result. `secrets` become environment variables. Raises `HostError`."""
    program = _program(f"print(json.dumps({_expression(function, arguments)}))")
    output = host.run(_SCRIPT, secrets=program | secrets)
    return msgspec.json.decode(output.splitlines()[-1], type=result)


def session(
    host: Host, function: str, *arguments: object, **secrets: str
) -> AbstractContextManager[tuple[IO[bytes], IO[bytes]]]:
    """Run a function in a `Host.session`."""
    return host.session(_SCRIPT, secrets=_program(_expression(function, arguments)) | secrets)


def _expression(function: str, arguments: tuple[object, ...]) -> str:
    return f"{function}(*json.loads({json.dumps(arguments)!r}))"


def _program(last_line: str) -> dict[str, str]:
    source = files("comity.ops.deploy.remote").joinpath("agent_program.py").read_text()
    return {"DEPLOY_PROGRAM": json.dumps(f"{source}\n{last_line}")}
