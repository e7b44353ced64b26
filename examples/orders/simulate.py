"""Run the same shop through crashes and partitions in virtual time. Usage: python simulate.py [SEED]"""

import random
import sys

from shop import BALANCES, Order, Shop, audit, random_order

import comity
from comity.blocks import CopyStoppedError, ReplicatedObject, SimulatedCluster

NODES = (1, 2, 3)


def main(seed: int) -> None:
    rng, cluster = random.Random(seed), SimulatedCluster(nodes=len(NODES), seed=seed)
    copies = {node: ReplicatedObject(Shop, cluster.client(node)) for node in NODES}
    answers: dict[Order, str] = {}
    retries = 0
    for number in range(10):
        orders = [random_order(rng, customer, number) for customer in BALANCES]
        calls = {order: copies[rng.choice(NODES)].submit(Shop.place, order) for order in orders}
        cluster.run(rng.uniform(0.001, 0.005))  # The fault strikes while the orders are under way.
        victim, is_crash = rng.choice(NODES), rng.random() < 0.5
        if is_crash:  # The copy dies with its process, and the new one starts from the log.
            cluster.crash(victim)
            copies[victim].close()
            copies[victim] = ReplicatedObject(Shop, cluster.client(victim))
        else:
            cluster.partition(victim)
        cluster.run(2)
        if is_crash:
            cluster.restart(victim)
        cluster.heal()
        for order, call in calls.items():
            try:
                answers[order] = call.result()
            except comity.NotDoneError, comity.UnknownOutcomeError, CopyStoppedError:
                retries += 1
                answers[order] = copies[rng.choice(NODES)].proxy.place(order)
    print(f"Seed {seed}: 10 faults in {cluster.now_s:.3f} virtual seconds, and {retries} orders retried.")
    audit(answers, [copy.proxy.books() for copy in copies.values()])


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 0)
