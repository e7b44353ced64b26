"""The stops. Each begins on a whole cluster and has keys of its own, so that it can be visited alone."""

from __future__ import annotations

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Step:
    """A line that is typed for the visitor."""

    line: str
    shows: str = "OK"
    """A regular expression for the whole answer."""
    soon: bool = False
    """The answer is promised eventually, so the line is repeated until it comes."""

    def agrees(self, answer: str) -> bool:
        """Whether the answer shows what the tour says."""
        return re.fullmatch(self.shows, answer, re.DOTALL) is not None


class Stop:
    """page: where in docs/ there is more. parts: paragraphs and steps, in their order."""

    def __init__(self, title: str, page: str, *parts: str | Step) -> None:
        self.title, self.page, self.parts = title, page, parts


CUT = Step("cut 3", "node 3 is cut off.*")
HEAL = Step("heal", "the network is whole")
KILL = Step("kill leader", "node . was killed.*")
PAY = "CLIENT ONCE till 1 INCRBY paid 30"
CREATE, CREATED = "comity keyspace create --wait", ".*created.*"
FEW_READERS = f"{CREATE} tea --replication quorum --option r=1 --option w=2 --consistency"

STOPS = {
    "replication": Stop(
        "Three nodes that behave like one",
        "concepts/durability.md",
        "Three processes are running, each with files of its own. They share nothing but messages. "
        "Write something at node 1 (that is what @1 means), and ask node 3 for it.",
        Step("@1 SET city Lisbon"),
        Step("@3 GET city", "Lisbon"),
        "That was no luck. Once you have seen OK, no node will show an older value: the store is "
        "linearizable. The nodes have elected a leader, which puts all writes into one order.",
        Step("comity status", ".* leader .*"),
    ),
    "tracing": Stop(
        "The journey of one write",
        "operating/monitoring.md",
        "What happens before that OK? Follow a write through all nodes. Time runs to the right.",
        Step("comity trace SET weather sunny", r"(?=.*log write +1)(?=.*log write +2).*log write +3.*"),
        "The leader made it an entry of its log, and every node wrote that to its disk. The answer had to "
        "wait for two of the three, so any one disk may be lost.",
    ),
    "raft": Stop(
        "Kill the leader",
        "getting-started/quick-start.md",
        "Leave a note, end the leader without warning, and go on writing.",
        Step("SET note before"),
        KILL,
        Step("APPEND note -and-after", "16"),
        "That is the note's new length: it worked. "
        "The other two missed the leader and elected one. In Raft each election begins a new term, and "
        "only a node that has every acknowledged write can win.",
        Step("comity status", ".* leader .*"),
        "Start the dead node. It reads its disk and is sent what it has missed, so all three agree.",
        Step("start", "node . runs again"),
        *(Step(f"@{node} GET note", "before-and-after") for node in (1, 2, 3)),
    ),
    "cap": Stop(
        "Pull a cable: be right, or answer",
        "concepts/replication-modes.md",
        "A node that cannot reach the others must refuse, or risk a wrong answer. That is the CAP theorem. "
        "Here each keyspace chooses: keys that begin with likes: will spread by gossip, others stay in Raft.",
        Step(f"{CREATE} likes --replication gossip", CREATED),
        CUT,
        "Raft goes on where the majority is. Node 3 will try for five seconds, and then refuse to guess.",
        Step("@1 SET seat taken"),
        Step("@3 GET seat", r"\(error\) CLUSTERDOWN.*"),
        "Gossip answers on both sides at once, and neither knows of the other.",
        Step("@1 INCRBY likes:cat 10", "10"),
        Step("@3 INCRBY likes:cat 5", "5"),
        "Put the cable back. Will it be 10, or 5?",
        HEAL,
        Step("@3 GET likes:cat", "15", soon=True),
        Step("@1 GET likes:cat", "15", soon=True),
        "Each node counts its own share, so the two merge without loss. That suits likes. It would not "
        "suit the last seat on a plane.",
    ),
    "quorums": Stop(
        "Read the past, by one wrong number",
        "concepts/consistency.md",
        "One can do without a leader: write to W of the N nodes, and read from R. Will W=2 and R=1 do?",
        Step(f"{FEW_READERS} linearizable", r".*R\+W = 3 <= N = 3.*"),
        "comity will not promise what it cannot keep. Ask for less, and see what it meant.",
        Step(f"{FEW_READERS} eventual", CREATED),
        Step("@1 SET tea:price 10"),
        Step("@3 GET tea:price", "10", soon=True),
        CUT,
        Step("@1 SET tea:price 12"),
        Step("@3 GET tea:price", "10"),
        "The write went to two nodes, and the read to the third. Only with R + W > N must they meet. What is "
        "left is eventual consistency: in the end, the news arrives.",
        HEAL,
        Step("@3 GET tea:price", "12", soon=True),
    ),
    "clocks": Stop(
        "Which came first? Neither",
        "learning/logical-clocks.md",
        "Machines do not agree on the time. Three simulated nodes talk, and three kinds of clock are asked "
        "about each pair of events.",
        Step("comity lab clocks", r".*wall +\S+ +[1-9].*lamport +\S+ +0 .*vector +\S+ +0 +\S+ +0\n.*"),
        "Wall clocks put some effects before their causes. Lamport's counters never do, but also order what "
        "is unrelated. Vectors can tell that two writes knew nothing of each other. Try it.",
        Step(
            f"{CREATE} plans --replication quorum --option r=1 --option w=1 --option conflicts=siblings",
            CREATED,
        ),
        CUT,
        Step("@1 SET plans:dinner pizza"),
        Step("@3 SET plans:dinner sushi"),
        HEAL,
        Step("@2 COMITY.SIBLINGS plans:dinner", "(?=.*pizza).*sushi.*", soon=True),
        "Both are kept, for you to decide. A timestamp would have dropped one without a word.",
    ),
    "retries": Stop(
        "Ask twice, pay once",
        "developing/clients-and-failover.md",
        "When no answer comes, you cannot know whether your payment was made. So give it a number: this is "
        "request 1 of the client 'till'.",
        Step(f"@leader {PAY}", "30"),
        "Suppose that the node had died before that answer left. You would ask another.",
        KILL,
        Step(PAY, "30"),
        Step("GET paid", "30"),
        "Not 60: the number was replicated with the write. comity's Python client does this by itself.",
    ),
    "transactions": Stop(
        "All or nothing, over two logs",
        "concepts/transactions.md",
        "Money is in Raft, and parcels will be in a chain of replicas. A sale must change both, or neither.",
        Step(f"{CREATE} parcels --replication chain", CREATED),
        Step("MULTI"),
        Step("INCRBY takings 25", "QUEUED"),
        Step("RPUSH parcels:today teapot", "QUEUED"),
        Step("EXEC", r"1\) 25\n2\) 1"),
        "That was two-phase commit: both logs voted, then both carried it out. Its weak spot is a "
        "coordinator that dies in between. Simulate that twenty times.",
        Step("comity lab two-phase --seeds 20", r".*classic +\d+ +\d+ +[1-9].*two-phase +20 +0 +0\n.*"),
        "In the classic protocol keys stay locked until it is back. In comity's, the second row, the votes "
        "alone decide, so anybody can finish the job.",
    ),
    "shards": Stop(
        "Divide the work, and change your mind",
        "operating/scaling.md",
        "One leader can only do so much. Write some keys, then part them by their hashes into shards, "
        "each with a log of its own.",
        Step("MSET orders:1 tea orders:2 jam orders:3 ink orders:4 oil orders:5 rye"),
        Step(f"{CREATE} orders --shards 3", CREATED),
        Step("comity shards orders", "(.*slot ){3}.*"),
        "The keys moved while the cluster served. In the same way they can move to another protocol.",
        Step("comity keyspace alter --wait orders --replication paxos", ".*altered.*"),
        Step("GET orders:2", "jam"),
        "Paxos gave that answer. No client had to be told.",
    ),
    "security": Stop(
        "Rights that hold on every node",
        "operating/security.md",
        "Users are replicated like data. Make one at node 1 who may only read the menu; log in at node 3.",
        Step("@1 SET menu soup"),
        Step("@1 ACL SETUSER guest on >sesame ~menu +get"),
        Step("@3 AUTH guest sesame"),
        Step("@3 GET menu", "soup"),
        Step("@3 SET menu cake", r"\(error\) NOPERM.*"),
        "Taking a right away is the hard part: once that is answered, no node may honour it.",
        Step("@1 ACL SETUSER guest -get"),
        Step("@3 GET menu", r"\(error\) NOPERM.*"),
    ),
    "flp": Stop(
        "What no protocol can do",
        "learning/laboratory.md",
        "Three simulated nodes are to agree on one bit. None crashes and no message is lost, but an "
        "adversary chooses the order in which messages arrive.",
        Step(
            "comity lab flp deterministic coins --steps 1000 --seeds 5",
            r".*deterministic +1 +0 +1,000 +1,000 .*coins +5 +5 .*",
        ),
        "After a thousand steps both outcomes are still open ('bivalent'). Fischer, Lynch and Paterson "
        "proved that this can go on for ever, with any deterministic protocol that bears a crash. Nodes that "
        "toss coins get away. So does Raft, once the network is timely.",
    ),
    "simulation": Stop(
        "Why believe any of it?",
        "verifying/simulator.md",
        "You have tried a few faults. The simulator runs the same code in virtual time, through many more, "
        "and checks every answer. In this run one node of four even lies.",
        Step(
            "comity simulate --replication byzantine --nodes 4 --byzantine 1 --seed 0", ".*promise was kept"
        ),
        "Would it notice a bug? Plant one: reads that ask one node too few.",
        Step(
            "comity simulate --replication quorum --mutant quorum-reads-too-few --seed 0 --no-shrink",
            ".*VIOLATION of linearizability.*",
        ),
        "It names the very answer that cannot be, and the same seed gives the same run again.",
    ),
}
