"""Actions on processes and their files."""

import json
import re
import signal
from contextlib import suppress

from tests.operations.history import Finding
from tests.operations.sites import PATIENCE_S, Node, Refused
from tests.support.waiting import until

RECORD_HEADER_BYTES = 7
"""A record of RocksDB's MANIFEST starts with a checksum of four bytes, a length of two, and a type."""


def _restart(world, random, node: Node) -> None:
    world.note(f"{node.name} restarts")
    node.service.restart(random.choice((signal.SIGKILL, signal.SIGTERM)))
    node.await_service()
    random.choice(world.areas).verify(node)


def kill(world, random):
    node, standby = random.choice(world.primary.founders), world.standby
    others = [world.backup, *((standby.follower, standby.site.nodes[0].service) if standby else ())]
    yield ()
    service = random.choice(others if world.primary.avoided else [node.service, node.service, *others])
    world.note(f"{service.process.log.name} is killed")
    service.restart()
    node.await_service()
    random.choice(world.areas).verify(node)


def _voters(site) -> set[int]:
    groups = json.loads(site.call("COMITY.STATUS"))["groups"].values()
    memberships = [each.get("members") or {} for each in groups]
    return {node for each in memberships for kind in ("voters", "outgoing") for node in each.get(kind, ())}


def change_members(world, random):
    """Add a fourth node, and remove it again."""
    site = world.primary
    if len(site.founders) == 1:
        return
    yield ("members",)

    def member(*words, **options):
        return world.tool(random, "member", *words, "--url", site.url, **options)

    node = Node(site, next(world.numbers))
    node.key = world.new_key() if world.is_encrypted else ""
    words = "add", node.number, node.endpoint.peer_address, node.endpoint.redis_address
    if (added := member(*words, done="already")).code:
        added = member(*words, "--new-token", done="only for a learner")
    site.nodes.append(node)
    node.start(
        *(token[0].split() if (token := re.search(r"--join-token \S+", added.text)) else ["--joining"])
    )
    member("promote", node.number, "--wait", "30s", done="already")
    random.choice(world.areas).verify(node)
    member("remove", node.number, done="not a member")
    until(f"no shard needs {node.name}", lambda: node.number not in _voters(site), PATIENCE_S, pause_s=0.5)
    node.service.stop()
    site.nodes.remove(node)


def rotate_keys(world, random):
    if not world.is_encrypted:
        return
    node = random.choice(world.primary.founders)
    yield (f"keys of {node.name}",)
    words = "encryption-keys", "rotate", "--data", node.data, "--encryption-key", node.key
    if random.random() < 0.5:
        world.tool(random, *words, steps=5)
        return
    with node.key_lock:
        key = world.new_key()
        world.tool(random, *words, "--to", key, steps=5, done="key")
        node.key = key
    _restart(world, random, node)


def upgrade(world, random):
    """Take one step of a rolling upgrade. Rollbacks prolong it, so that it overlaps with more actions."""
    if world.is_upgraded:
        return
    yield ("upgrade",)
    if old := [node for node in world.primary.founders if node.is_old]:
        old[0].is_old = False
        _restart(world, random, old[0])
    elif random.random() < 0.6:
        node = random.choice(world.primary.founders)
        node.is_old = True
        _restart(world, random, node)
    else:
        world.tool(random, "upgrade", "finalize", "--url", world.primary.url)
        world.is_upgraded = True


def _place(random, name: str, data: bytes) -> int:
    """Choose a byte. Headers are few, so they get more than their share. A table ends with unused padding."""
    if name.endswith(".sst") or random.random() < 0.3:
        return random.randrange(len(data) - 53 * name.endswith(".sst"))
    starts, at = [], 0
    while at + RECORD_HEADER_BYTES <= len(data):
        starts.append(at)
        at += RECORD_HEADER_BYTES + int.from_bytes(data[at + 4 : at + 6], "little")
    return random.choice(starts) + random.randrange(RECORD_HEADER_BYTES)


def damage_file(world, random):
    """Change a byte in the storage engine of a running node, and scrub or restart it."""
    site = world.primary
    if len(site.founders) == 1 or world.has_leaderless:  # Those are not repaired automatically.
        return
    node = random.choice(site.founders)
    if not (paths := sorted(node.data.glob(random.choice(("state/*.sst", "state/MANIFEST-*"))))):
        return
    yield ("damage",)
    path = random.choice(paths)
    try:
        with path.open("r+b") as file:
            data = bytearray(file.read())
            at = _place(random, path.name, data)
            data[at] ^= 1 << random.randrange(8)
            file.seek(at)
            file.write(data[at : at + 1])
    except FileNotFoundError, ValueError, IndexError:
        raise Refused("the file was being replaced") from None
    world.note(f"byte {at} of {len(data)} in {path} is damaged")
    if random.random() < 0.3:
        _restart(world, random, node)

    def is_replaced() -> bool:
        code = world.run_once(("scrub", "--timeout", 8, "--url", site.url)).code
        with suppress(FileNotFoundError):
            if path.read_bytes().startswith(data):
                if code == 0:
                    raise Finding(f"the scrub exited with 0, and byte {at} of {path} is still damaged")
                return False
        return True

    until(f"{node.name} replaces {path.name}", is_replaced, PATIENCE_S, pause_s=1)
    node.await_service()
    for area in world.areas:
        area.verify(node)
