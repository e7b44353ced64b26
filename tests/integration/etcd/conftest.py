from contextlib import ExitStack

import pytest
import redis
from tests.support.etcd_calls import Grpc
from tests.support.etcd_front import front_on

from comity.testing import Store


class Site:
    """An embedded store, a Redis client of it, and the fronts that a test starts."""

    def __init__(self, stack):
        self.stack, self.store = stack, stack.enter_context(Store())
        self.redis = stack.enter_context(redis.Redis.from_url(self.store.url, protocol=2))

    def run(self, command):
        return self.redis.execute_command(*command.split())

    def front(self, login="", **options):
        return self.stack.enter_context(front_on(self.store.url.replace("//", f"//{login}"), **options))

    def client(self, front=None, tls=None):
        return self.stack.enter_context(Grpc((front or self.front()).address, tls))


@pytest.fixture
def site():
    with ExitStack() as stack:
        yield Site(stack)
