"""Runs small programs in a cluster of one node."""

from comity.blocks import SimulatedCluster


def run(main, seed=1, **options):
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(main(cluster), **options)


def run_plain(work, seed=1, **options):
    async def main(cluster):
        return await cluster.start(work)

    return run(main, seed, **options)
