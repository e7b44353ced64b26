"""A cluster in memory whose long reads wait for the test."""

from tests.support.memory_cluster import Cluster

from comity.node.runtime.turn import LongTask


class SlowReads(Cluster):
    """Runs long reads only when a test says so."""

    held = ()

    def turned(self, node, turn):
        self.held += tuple((node, *task) for task in turn.tasks if isinstance(task[1], LongTask))
        turn.tasks = [task for task in turn.tasks if not isinstance(task[1], LongTask)]

    def finish_read(self):
        ((node, number, task),), self.held = self.held, ()
        task()
        self.hosts[node].on_task_done(number)
        self.turn(node)
        self.run(10)


def send(cluster, *commands, setup=()):
    connection = cluster.connect(1)
    for command in setup:
        cluster.send(1, connection, command)
        assert not cluster.received(1, connection).startswith(b"-")
    cluster.send(1, connection, *commands)
    cluster.run(10)
    return connection
