"""The manual's recipe for Valkey GLIDE, on real nodes. The test installs the client from PyPI."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_nodes import Nodes, RespConnection
from tests.support.waiting import until

from comity.chaos.ports import free_ports

pytestmark = pytest.mark.soak

PAGE = Path(__file__).parents[2] / "docs/developing/cluster-clients.md"
LIBRARY = (
    "#!lua name=greetings\nredis.register_function('greet', function(k) return redis.call('GET', k[1]) end)"
)


@pytest.fixture(scope="module")
def glide(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    directory = tmp_path_factory.mktemp("packages")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", directory, "valkey-glide-sync"]
    subprocess.run(install, check=True, timeout=300)
    sys.path.append(str(directory))
    try:
        import glide_sync

        yield glide_sync
    finally:
        sys.path.remove(str(directory))


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    found = Nodes(tmp_path, 3, engine="memory")
    try:
        for node, port in zip(found.all, free_ports(3), strict=True):
            node.flags["cluster_port"] = port
            node.start()
        for node in found.all:
            node.ready()
        for node in found.all:
            connection = RespConnection(node.flags["cluster_port"])
            until("three slot owners", lambda at=connection: len(at("CLUSTER", "SLOTS")) == 3)
            connection.close()
        yield found
    finally:
        for node in found.all:
            node.kill()


def test_standalone_client_works_with_one_address_and_rejects_several(glide: Any, nodes: Nodes) -> None:
    leader = nodes.leader()
    addresses = [glide.NodeAddress("127.0.0.1", node.port) for node in nodes.all if node is not leader]
    with pytest.raises(glide.ClosingError, match=r"(?i)primary"):
        glide.GlideClient.create(glide.GlideClientConfiguration(addresses))
    client = glide.GlideClient.create(glide.GlideClientConfiguration(addresses[:1], request_timeout=5000))
    assert client.exec(glide.Batch(is_atomic=True).incr("a").incr("b"), raise_on_error=True) == [1, 1]
    client.close()


@pytest.mark.parametrize("shards", [1, 4])
def test_cluster_client_of_the_manual_survives_the_loss_of_the_leader(
    glide: Any, nodes: Nodes, shards: int
) -> None:
    if shards > 1:
        alter = [sys.executable, "-m", "comity", "keyspace", "alter", "default", "--shards", str(shards)]
        subprocess.run([*alter, "--url", f"redis://127.0.0.1:{nodes.all[0].port}"], check=True, timeout=60)
    recipe = re.findall(r"```python\n(from glide.*?)```", PAGE.read_text(), re.DOTALL)[0]
    names: dict[str, Any] = {}
    exec(recipe.replace("(7301, 7302, 7303)", str([node.flags["cluster_port"] for node in nodes.all])), names)
    client, values = names["client"], {b"key%d" % number: b"%d" % number for number in range(100)}

    assert client.mset(values) == "OK"
    assert client.function_load(LIBRARY) == b"greetings"
    assert client.fcall("greet", ["greeting"]) == b"hello"
    assert client.invoke_script(glide.Script("return redis.call('GET', KEYS[1])"), ["greeting"]) == b"hello"
    batch = glide.ClusterBatch(is_atomic=True).incr("{tag}a").incr("{tag}b")
    assert client.exec(batch, raise_on_error=True) == [1, 1]
    cursor, scanned = glide.ClusterScanCursor(), set()
    while not cursor.is_finished():
        cursor, keys = client.scan(cursor, match="key*")
        scanned.update(keys)
    assert scanned == values.keys()

    nodes.leader().kill()

    def reads_and_writes() -> bool:
        with suppress(glide.RequestError):
            return client.mget(list(values)) == list(values.values()) and client.mset(values) == "OK"
        return False

    until("every slot has a live owner", reads_and_writes)
    client.close()
