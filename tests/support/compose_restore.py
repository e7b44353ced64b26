"""The manual's restore with Compose, for the stand-in engine and for the built image."""

import re

from tests.support.containers import DEPLOY, Engine
from tests.support.orchestrators import Compose
from tests.support.stateful_set import PAGE, TIMEOUT_S, wait_for

from comity.node.runtime.messages.backup import NEVER_STARTED


def check_restore_with_compose(engine: Engine) -> None:
    """Start the services, back up a key, and restore it into new volumes."""
    compose, nodes = Compose(engine), ("node1", "node2", "node3")

    def up(*names: str) -> None:
        for name in names:
            if name in compose.processes:
                compose.processes[name].terminate()
                compose.processes[name].wait(TIMEOUT_S)
            compose.start(name)
        wait_for(f"{names} are healthy", lambda: all(map(compose.is_healthy, names)))

    compose.run("setup")
    up(*nodes)
    assert NEVER_STARTED in compose.run(
        "admin", "-c", "COMITY_URL=$(cat /secrets/url) comity doctor || :", entrypoint="sh"
    )
    compose.run("admin", "cli", "SET", "order", "paid")
    up("backup")
    compose.run("setup", "--installed", "--node", "1003")  # The certificate that a rebuild leaves.
    for name in (*nodes, "backup"):  # The backup must also stop without a cluster.
        compose.processes[name].terminate()
        assert compose.processes[name].wait(TIMEOUT_S) == 0

    assert compose.start("restore").wait(TIMEOUT_S) != 0, "the volume has data"
    compose.load(VOLUME_SUFFIX="-1")
    assert "default: 1 key" in compose.run("restore")
    compose.run("setup", "-c", *re.findall(r"sh setup -c '(.*)'", PAGE), entrypoint="sh")
    compose.run("setup")
    up("node1")
    add, promote = re.findall(r"compose run --rm admin (member .*)", PAGE)
    for node in "23":
        token = re.findall(r"--join-token (\S+)", compose.run("admin", *add.replace("2", node).split()))[0]
        compose.load(VOLUME_SUFFIX="-1", JOIN_TOKEN=token)
        compose.start(f"node{node}")
        compose.run("admin", *promote.replace("2", node).split())
    compose.load((DEPLOY / "compose.yaml").read_text().replace("/archive", "/second"), VOLUME_SUFFIX="-1")
    up("node3")  # Without the token, its definition has changed.
    up("backup")
    assert "paid" in compose.run("admin", "cli", "GET", "order")
    findings = compose.run("admin", "doctor")
    assert "all members are healthy: 1, 2, 3" in findings
    assert "is on the machine of nodes 1" in findings
    assert "comity deploy" not in findings
