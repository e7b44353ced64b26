"""What the tests of a front's logins share."""

from datetime import UTC, datetime, timedelta

from tests.support.etcd_calls import Failure

from comity.server import certificates

NO_LOGIN = Failure(3, "etcdserver: user name is empty")
WRONG_LOGIN = Failure(3, "etcdserver: authentication failed, invalid user ID or password")
INVALID_TOKEN = Failure(16, "etcdserver: invalid auth token")
DENIED = Failure(7, "etcdserver: permission denied")
OWN_LOGIN = "front:own@"


def log_in(client, name, password):
    return client.call("Authenticate", name=name, password=password).token


class Authority:
    def __init__(self, directory):
        self.pair = certificates.create_authority("test", datetime.now(UTC) - timedelta(days=1))
        node = certificates.issue(
            self.pair, certificates.Identity("test", "node", "1"), datetime.now(UTC), hosts=["127.0.0.1"]
        )
        for name, text in (
            ("ca.crt", self.pair.certificate),
            ("node.crt", node.certificate),
            ("node.key", node.key),
        ):
            (directory / name).write_bytes(text)

    def tls(self, user=""):
        if not user:
            return (self.pair.certificate,)
        earlier = datetime.now(UTC) - timedelta(minutes=1)
        issued = certificates.issue(self.pair, certificates.Identity("test", "user", user), earlier)
        return self.pair.certificate, issued.key, issued.certificate
