"""A `comity.Client` for the in-memory cluster. Virtual time passes while it waits for a reply."""

import hiredis
import redis
from tests.support.memory_client import Client
from tests.support.replies import INCOMPLETE, ReplyParser

import comity


def connect(cluster, **options):
    """Return a client whose connections go to the first node that is up."""

    class Connection(redis.Connection):
        client = None

        def connect(self):
            if self.client is None:
                self.client, self.replies = Client(cluster, min(cluster.hosts), self.db), ReplyParser()
                if self.username:
                    self.client(["AUTH", self.username, self.password])
                if self.protocol == 3:
                    self.client("HELLO 3")

        def disconnect(self, *args, **options):
            self.client = None

        def can_read(self, timeout=0):
            return False

        def pack_commands(self, commands):
            return commands

        def send_packed_command(self, commands, check_health=True):
            self.connect()
            if self.client.node not in cluster.hosts:
                raise redis.ConnectionError("the node is down")
            self.client.send(*commands)

        def send_command(self, *command, **options):
            self.send_packed_command([command])

        def read_response(self, disable_decoding=False, **options):
            assert disable_decoding or not self.encoder.decode_responses
            while (reply := self.replies.take()) is INCOMPLETE:
                cluster.run(2)
                self.replies.feed(cluster.received(self.client.node, self.client.connection))
            if isinstance(reply, hiredis.ReplyError):
                raise self._parser.parse_error(str(reply))
            return reply

    return comity.Client(connection_pool=redis.ConnectionPool(connection_class=Connection, **options))
