"""Runs the shipped HAProxy configuration in front of a cluster on this machine."""

from collections.abc import Sequence
from pathlib import Path

from comity.ops.processes import ServerProcess

SHIPPED = Path(__file__).parents[1] / "deploy" / "haproxy.cfg"


def haproxy(
    directory: Path, port: int, nodes: Sequence[tuple[str, str]], ca_file: str, *, spread: bool = False
) -> ServerProcess:
    """Return an HAProxy that has not been started. It takes clients without TLS on `port` of 127.0.0.1.

    `nodes` has the Redis address and the admin address of each of three secure nodes. With `spread`, it
    prefers the first to the leader.
    """
    changes = {
        "127.0.0.1:6379": f"127.0.0.1:{port}",
        "/etc/haproxy/comity-ca.crt": ca_file,
        "/etc/haproxy/comity-ca.crl": str(Path(ca_file).with_name("revoked.crl")),
        "user haproxy": "",
        "group haproxy": "",
        "setenv SPREAD no": f"setenv SPREAD {'yes' if spread else 'no'}",
    }
    for name, (redis, admin) in zip(("${NODE1}", "${NODE2}", "${NODE3}"), nodes, strict=True):
        changes |= {f"{name}:6379": redis, f"{name}:6579": admin}
    text = SHIPPED.read_text()
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, new)
    assert "${NODE" not in text
    file = directory / SHIPPED.name
    file.write_text(text)
    return ServerProcess("haproxy", ["haproxy", "-db", "-f", str(file)], directory / "haproxy.log")
