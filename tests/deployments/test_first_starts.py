"""Random first starts and missing volumes. A cluster forms once, and never in place of one that has data."""

import shutil
from random import Random

import pytest
import redis
from tests.deployments.network import Network, NodeProcess

from comity.node.runtime.messages.formation import KIND_FORMATION
from comity.replica import AddMember, Done, Member
from comity.server.config import ServerConfig
from comity.server.replacement import Replacement

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, home, monkeypatch, count=3, **common):
        self.home, self.common, self.network = home, common, Network()
        self.ids, self.nodes = list(range(1, count + 1)), {}
        self.network.attach(monkeypatch)

    def start(self, node, **own):
        members = ",".join(f"{each}=127.0.0.{each}:6479/127.0.0.{each}:6379" for each in self.ids)
        settings = {"members": members, "data": str(self.directory(node)), "reserve_bytes": 0, "admin": ""}
        settings |= {"peer": f"127.0.0.{node}:6479", "redis": f"127.0.0.{node}:6379"}
        self.nodes[node] = NodeProcess(self.network, ServerConfig(node=node, **settings | self.common | own))

    def directory(self, node):
        return self.home / f"node-{node}"

    def kill(self, *nodes):
        for node in nodes or list(self.nodes):
            self.nodes.pop(node).kill()

    def health(self, node):
        return self.nodes[node].host.health()

    def serves(self, *nodes):
        return self.network.run_nodes(20, lambda: all(self.health(each)[0] for each in nodes or self.nodes))

    def call(self, node, *words):
        with redis.Redis(host=f"127.0.0.{node}", socket_timeout=10, retry=None) as client:
            return client.execute_command(*words)

    def terms(self, *nodes):
        return {self.nodes[each].host.router.default.core.elections.term for each in nodes or self.nodes}

    def add(self, node):
        leader = next(each for each in self.nodes.values() if each.host.metadata_group.is_leader)
        outcomes = []
        member = Member(node, f"127.0.0.{node}:6479", f"127.0.0.{node}:6379")
        leader.enter(leader.host.administer, "default", AddMember(member), outcomes.append)
        assert self.network.run_nodes(10, lambda: outcomes)
        assert isinstance(outcomes[0], Done)

    def key(self):
        (self.home / "key").write_text("ab" * 32)
        return {"encryption_key": f"file:{self.home / 'key'}"}

    def holds(self, node, value):
        return any(value in path.read_bytes() for path in self.directory(node).rglob("*") if path.is_file())


@pytest.fixture
def new_site(tmp_path, monkeypatch):
    sites = []

    def create(*arguments, **common):
        sites.append(Site(tmp_path, monkeypatch, *arguments, **common))
        return sites[-1]

    yield create
    for site in sites:
        site.kill()


def random_site(new_site, random):
    return new_site(random.choice((2, 3, 3, 5)), raft={"pre_vote": random.random() < 0.5})


def take_turns(site, count):
    """Run single turns, so that a crash can fall between any two messages or writes."""
    network = site.network
    for _ in range(count):
        if not network.due:
            network.connect_peers()
        elif (node := network.due.popleft()).is_alive:
            node.turn()


@pytest.mark.parametrize("seed", range(12))
def test_first_start_finishes_wherever_it_is_interrupted(new_site, seed):
    random = Random(seed)
    site = random_site(new_site, random)
    absent = random.choice(site.ids)
    for _ in range(random.randrange(3, 8)):
        node = random.choice([each for each in site.ids if each != absent])
        if node in site.nodes:
            site.kill(node)
            if random.random() < 0.5:
                shutil.rmtree(site.directory(node))
        site.start(node)
        site.network.run_nodes(random.choice((0, 0.3, 4)))
        assert site.terms() == {0}, "no node campaigns while a member is absent"
    for _ in range(3):
        for node in sorted(set(site.ids) - set(site.nodes)):
            site.start(node)
        take_turns(site, random.randrange(6 * len(site.ids)))
        site.kill(*random.sample(site.ids, random.randrange(1, len(site.ids) + 1)))
    for node in sorted(set(site.ids) - set(site.nodes)):
        site.start(node)
    assert site.serves(), [site.health(node) for node in site.ids]
    assert site.call(absent, "SET", "key", "value")


@pytest.mark.parametrize("seed", range(8))
def test_nodes_without_their_volumes_never_serve_and_the_data_returns(new_site, seed):
    random = Random(seed)
    site = random_site(new_site, random)
    for node in site.ids:
        site.start(node)
    assert site.serves()
    assert site.call(1, "SET", "lock", "first", "NX")
    site.kill()
    empty = random.sample(site.ids, max(len(site.ids) // 2 + 1, 2) - (len(site.ids) == 2))
    for node in empty:
        site.directory(node).rename(site.home / f"unmounted-{node}")
    for node in random.sample(site.ids, len(site.ids)):
        if node in empty or seed % 2:
            site.start(node)
            site.network.run_nodes(random.choice((0, 4)))
    site.network.run_nodes(10)
    assert site.terms(*empty) == {0}
    for node in empty:
        with pytest.raises(redis.RedisError, match=r"waits for node|lost its data directory"):
            site.call(node, "SET", "lock", "second", "NX")
    site.kill()
    for node in site.ids:
        if node in empty:
            shutil.rmtree(site.directory(node))
            (site.home / f"unmounted-{node}").rename(site.directory(node))
        site.start(node)
    assert site.serves()
    assert site.call(empty[0], "GET", "lock") == b"first"


def test_member_that_missed_the_formation_needs_only_one_other(new_site):
    site = new_site()
    for node in site.ids:
        site.start(node)
    late = site.nodes[3]
    late.receives = lambda _: False
    assert site.serves(1, 2)
    assert site.call(1, "SET", "key", "value")
    assert late.host.context.formation_wait
    site.kill(1, 3)
    site.start(3)
    assert site.serves(2, 3)
    assert site.call(3, "GET", "key") == b"value"


@pytest.mark.parametrize(
    ("members", "advice"),
    [
        (None, "node 3 (start it, and mount any missing volume)"),
        ("3=127.0.0.3:6479", "node 3 (it is not new"),
        ("1=127.0.0.1:6479,3=127.0.0.3:6479", "node 3 (it lists other initial members"),
    ],
)
def test_waiting_node_says_what_it_waits_for(new_site, members, advice):
    site = new_site()
    site.start(1)
    site.start(2)
    if members:
        site.start(3, members=members)
    assert not site.serves(1)
    assert advice in site.health(1)[1]
    assert "node 2" not in site.health(1)[1]
    with pytest.raises(redis.BusyLoadingError, match="waits for node 3"):
        site.call(1, "GET", "key")


def encrypted_site(new_site, unencrypted=()):
    site = new_site()
    for node in site.ids:
        site.start(node, **{"unencrypted": True} if node in unencrypted else site.key())
    assert site.serves()
    assert site.call(1, "SET", "card", "a secret value")
    site.add(4)
    return site


def test_initial_member_without_a_key_keeps_an_encrypted_cluster_from_forming(new_site):
    site = new_site()
    for node in site.ids:
        site.start(node, **{} if node == 2 else site.key())
    assert not site.serves()
    assert "--encryption-key, or pass --unencrypted" in site.health(2)[1]
    site.kill(2)
    shutil.rmtree(site.directory(2))
    site.start(2, **site.key())
    assert site.serves()


@pytest.mark.parametrize("is_gateway", [False, True])
def test_new_node_without_a_key_gets_no_data_and_joins_with_one(new_site, is_gateway):
    site = encrypted_site(new_site)
    site.start(4, joining=True, gateway=is_gateway)
    assert not site.serves(4)
    assert "--encryption-key, or pass --unencrypted" in site.health(4)[1]
    assert not site.holds(4, b"a secret value")
    site.kill(4)
    shutil.rmtree(site.directory(4))
    site.start(4, joining=True, gateway=is_gateway, **site.key())
    assert site.serves(4)


@pytest.mark.parametrize(("unencrypted_voters", "is_chosen"), [((), True), ((2,), False)])
def test_node_without_a_key_joins_by_choice_or_a_mixed_cluster_and_stays(
    new_site, unencrypted_voters, is_chosen
):
    site = encrypted_site(new_site, unencrypted_voters)
    site.start(4, joining=True, unencrypted=is_chosen)
    assert site.serves(4)
    site.kill()
    for node in (1, 3):
        site.start(node, **site.key())
    site.start(4, joining=True)
    assert site.serves()
    assert site.call(4, "GET", "card") == b"a secret value"


def test_rebuilt_node_keeps_its_encrypted_cluster_key(new_site):
    site = new_site(1)
    site.start(1, **site.key())
    assert site.serves()
    key = site.nodes[1].cluster_key.text
    site.kill()
    members = "2=127.0.0.2:6479/127.0.0.2:6379"
    successor = Replacement(place=1, node=1001, replaces=1, members=members, invitation="token")
    successor.write(site.directory(1))
    own = site.key() | {"peer": "127.0.0.1:6479", "redis": "127.0.0.1:6379"}
    for _ in range(2):
        site.start(1001, joining=True, members=members, data=str(site.directory(1)), **own)
        assert site.nodes[1001].cluster_key.text == key != ""
        assert not site.holds(1, key.encode())
        site.kill()
        shutil.rmtree(site.directory(1) / "damaged-1", ignore_errors=True)


def test_added_nodes_that_list_themselves_as_initial_members_form_no_cluster(new_site):
    site = new_site(1)
    site.start(1)
    assert site.serves()
    assert site.call(1, "SET", "key", "value")
    site.ids = [1, 2, 3]
    site.add(2)
    site.add(3)
    for node in (2, 3):  # The log is slow to arrive, and node 1 fails meanwhile.
        site.start(node)
        site.nodes[node].receives = lambda envelopes: any(each[1] == KIND_FORMATION for each in envelopes)
    site.network.run_nodes(0.3)
    advice = site.health(2)[1]
    site.kill(1)
    for node in (2, 3):
        del site.nodes[node].receives
    assert not site.serves(2)
    assert "--joining" in advice
    site.kill()
    site.start(1)
    assert site.serves()
    site.add(4)
    site.start(4, joining=True)
    assert site.serves()
    assert site.call(4, "GET", "key") == b"value"
