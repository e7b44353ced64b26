"""The tour's lessons. Each starts from a healthy cluster and uses its own keys, so it can run alone."""

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Step:
    """A scripted command and its expected reply."""

    line: str
    expected: str = "OK"
    """A regular expression that must match the whole reply."""
    eventually: bool = False
    """Whether the expected reply may take time to appear, so that the command is retried until it matches or
    times out.
    """

    def matches(self, answer: str) -> bool:
        """Return whether a reply is the expected one."""
        return re.fullmatch(self.expected, answer, re.DOTALL) is not None


class Lesson:
    """One lesson: its title, a page in docs/ for further reading, and a sequence of paragraphs and
    commands.
    """

    def __init__(self, title: str, page: str, *parts: str | Step) -> None:
        self.title, self.page, self.parts = title, page, parts


CUT = Step("cut 3", "node 3 is partitioned.*")
"""The step that partitions node 3 from the others."""
HEAL = Step("heal", "the network is healed")
KILL = Step("kill leader", "node . was killed.*")
PAY = "CLIENT ONCE till 1 INCRBY paid 30"
"""An increment with a request ID, which takes effect once however often it is sent."""
CREATE, CREATED = "comity keyspace create --wait", ".*created.*"
"""The command that creates a keyspace, and the pattern of its output."""
CREATE_WEAK_QUORUM = f"{CREATE} tea --replication quorum --option r=1 --option w=2 --consistency"

LESSONS = {
    "replication": Lesson(
        "Replication and linearizability",
        "concepts/guarantees.md",
        "Three processes are running, each with its own data directory. They communicate only by messages. "
        "Write a key on node 1 (the @1 prefix selects the node), then read it on node 3.",
        Step("@1 SET city Lisbon"),
        Step("@3 GET city", "Lisbon"),
        "After a write returns OK, no node returns an older value. This guarantee is called "
        "linearizability. The nodes have elected a leader, which orders all writes.",
        Step("comity status", ".* leader .*"),
    ),
    "tracing": Lesson(
        "Tracing a write",
        "operating/monitoring.md",
        "A trace shows what each node does before the client receives OK. Time runs from left to right.",
        Step("comity trace SET weather sunny", r"(?=.*WAL write +1)(?=.*WAL write +2).*WAL write +3.*"),
        "The leader appended the write to its log, and every node wrote the entry to disk. The reply "
        "waited for two of the three nodes, so the write survives the loss of any one disk.",
    ),
    "raft": Lesson(
        "Leader failover in Raft",
        "getting-started/quick-start.md",
        "Write a key, kill the leader, and write again.",
        Step("SET note before"),
        KILL,
        Step("APPEND note -and-after", "16"),
        "The write succeeded and returned the new length. The other two nodes detected the failure and "
        "elected a new leader. In Raft, each election starts a new term, and only a node that has every "
        "acknowledged write can win.",
        Step("comity status", ".* leader .*"),
        "Restart the killed node. It recovers from its disk and catches up, so all three nodes agree.",
        Step("start", "node . restarted"),
        *(Step(f"@{node} GET note", "before-and-after") for node in (1, 2, 3)),
    ),
    "cap": Lesson(
        "Network partitions and the CAP theorem",
        "concepts/replication-modes.md",
        "The CAP theorem says that a partitioned node must either reject requests or risk stale replies. "
        "In comity you choose per keyspace (a key prefix with its own replication mode). Keys that start "
        "with likes: will use gossip, and all other keys stay in Raft.",
        Step(f"{CREATE} likes --replication gossip", CREATED),
        CUT,
        "Raft stays available on the majority side. Node 3 retries for 4.5 seconds and then returns an "
        "error.",
        Step("@1 SET seat taken"),
        Step("@3 GET seat", r"\(error\) CLUSTERDOWN.*"),
        "Gossip stays available on both sides, but neither side sees the other's writes.",
        Step("@1 INCRBY likes:cat 10", "10"),
        Step("@3 INCRBY likes:cat 5", "5"),
        "Heal the partition and read the counter on both sides.",
        HEAL,
        Step("@3 GET likes:cat", "15", eventually=True),
        Step("@1 GET likes:cat", "15", eventually=True),
        "Each node tracks its own increments, so the counters merge without loss. That works for likes, "
        "but not for a decision such as selling the last seat on a flight.",
    ),
    "quorums": Lesson(
        "Quorums and stale reads",
        "concepts/consistency.md",
        "Leaderless replication writes to W of the N replicas and reads from R. Try W=2 and R=1.",
        Step(f"{CREATE_WEAK_QUORUM} linearizable", r".*R\+W = 3 <= N = 3.*"),
        "comity rejects the keyspace because these quorums are not linearizable. Request eventual "
        "consistency instead, then partition a node.",
        Step(f"{CREATE_WEAK_QUORUM} eventual", CREATED),
        Step("@1 SET tea:price 10"),
        Step("@3 GET tea:price", "10", eventually=True),
        CUT,
        Step("@1 SET tea:price 12"),
        Step("@3 GET tea:price", "10"),
        "The write went to two nodes, and the read went to the third. Read and write quorums overlap only "
        "if R + W > N. With eventual consistency, node 3 receives the write after the partition heals.",
        HEAL,
        Step("@3 GET tea:price", "12", eventually=True),
    ),
    "clocks": Lesson(
        "Logical clocks and concurrent writes",
        "learning/logical-clocks.md",
        "Clocks on different machines disagree. This experiment simulates three nodes and checks how three "
        "types of clock order each pair of events.",
        Step("comity lab clocks", r".*wall +\S+ +[1-9].*lamport +\S+ +0 .*vector +\S+ +0 +\S+ +0\n.*"),
        "Wall clocks order some effects before their causes. Lamport clocks never do, but they also order "
        "unrelated events. Vector clocks detect that two writes were concurrent. Try that on the cluster.",
        Step(
            f"{CREATE} plans --replication quorum --option r=1 --option w=1 --option conflicts=siblings",
            CREATED,
        ),
        CUT,
        Step("@1 SET plans:dinner pizza"),
        Step("@3 SET plans:dinner sushi"),
        HEAL,
        Step("@2 COMITY.SIBLINGS plans:dinner", "(?=.*pizza).*sushi.*", eventually=True),
        "The keyspace keeps both values for the client to resolve. Last-write-wins would have dropped one.",
    ),
    "retries": Lesson(
        "Idempotent retries",
        "developing/retries.md",
        "A client that gets no reply cannot know whether its write was applied. A sequence number makes "
        "the write safe to retry. This is request 1 of the client 'till'.",
        Step(f"@leader {PAY}", "30"),
        "Suppose that the node crashed before it sent the reply. The client retries on another node.",
        KILL,
        Step(PAY, "30"),
        Step("GET paid", "30"),
        "The total is 30, not 60, because the sequence number was replicated with the write. comity's "
        "Python client numbers its writes automatically.",
    ),
    "transactions": Lesson(
        "Transactions across keyspaces",
        "concepts/transactions.md",
        "A sale must update two keys atomically. One uses Raft, and the other uses chain replication.",
        Step(f"{CREATE} parcels --replication chain", CREATED),
        Step("MULTI"),
        Step("INCRBY takings 25", "QUEUED"),
        Step("RPUSH parcels:today teapot", "QUEUED"),
        Step("EXEC", r"1\) 25\n2\) 1"),
        "That was two-phase commit: both keyspaces voted, and then both applied the transaction. The "
        "protocol's weakness is a coordinator crash between the two phases. Simulate that twenty times.",
        Step("comity lab two-phase --seeds 20", r".*classic +\d+ +\d+ +[1-9].*two-phase +20 +0 +0\n.*"),
        "In the classic protocol, keys stay locked until the coordinator restarts. In comity's protocol "
        "(second row), the votes alone decide the outcome, so any node can finish the transaction.",
    ),
    "shards": Lesson(
        "Sharding and online migration",
        "operating/scaling.md",
        "A single leader limits write throughput. Write some keys, then split them by hash into shards "
        "that each have their own log.",
        Step("MSET orders:1 tea orders:2 jam orders:3 ink orders:4 oil orders:5 rye"),
        Step(f"{CREATE} orders --shards 3", CREATED),
        Step("comity shards orders", "(.*slot ){3}.*"),
        "The keys migrated while the cluster stayed available. They can also migrate to another "
        "replication mode.",
        Step("comity keyspace alter --wait orders --replication paxos", ".*altered.*"),
        Step("GET orders:2", "jam"),
        "Paxos served that read. Clients needed no reconfiguration.",
    ),
    "security": Lesson(
        "Cluster-wide access control",
        "operating/security.md",
        "ACL users are replicated like data. Create a read-only user on node 1, then log in on node 3.",
        Step("@1 SET menu soup"),
        Step("@1 ACL SETUSER guest on >sesame ~menu +get"),
        Step("@3 AUTH guest sesame"),
        Step("@3 GET menu", "soup"),
        Step("@3 SET menu cake", r"\(error\) NOPERM.*"),
        "Now revoke the permission. Once the command returns, no node accepts it any more.",
        Step("@1 ACL SETUSER guest -get"),
        Step("@3 GET menu", r"\(error\) NOPERM.*"),
    ),
    "flp": Lesson(
        "The FLP impossibility result",
        "learning/laboratory.md",
        "Three simulated nodes try to agree on one bit. No node crashes and no message is lost, but an "
        "adversary chooses the order in which messages arrive.",
        Step(
            "comity lab flp deterministic coins --steps 1000 --seeds 5",
            r".*deterministic +1 +0 +1,000 +1,000 .*coins +5 +5 .*",
        ),
        "After 1,000 steps both outcomes are still possible (the state is 'bivalent'). Fischer, Lynch and "
        "Paterson proved that this can continue forever in any deterministic protocol that tolerates a "
        "crash. Randomized protocols escape the adversary. So does Raft, once network delays are bounded.",
    ),
    "simulation": Lesson(
        "Deterministic simulation testing",
        "verifying/simulator.md",
        "The simulator runs the same code in virtual time, injects many more faults than you have tried, "
        "and checks every reply. In this run, one of four nodes is Byzantine and sends false messages.",
        Step(
            "comity simulate --replication byzantine --nodes 4 --byzantine 1 --seed 0",
            ".*no violations found",
        ),
        "To see the simulator catch a bug, enable a mutant whose reads query one replica too few.",
        Step(
            "comity simulate --replication quorum --mutant quorum-reads-too-few --seed 0 --no-shrink",
            ".*VIOLATION of linearizability.*",
        ),
        "The report identifies the invalid reply. The same seed always reproduces the same run.",
    ),
}
