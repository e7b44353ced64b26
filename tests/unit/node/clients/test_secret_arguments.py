"""No command's secret reaches a reply, a log, a trace or MONITOR, even if the command is rejected."""

import shlex

import pytest
from tests.support.memory_cluster import Cluster

SECRET = "hunter2"
COMMANDS = """
AUTH # | AUTH me # | AUTH me # more | AUHT # | 'AUTH #' | auth #
HELLO 3 AUTH me # | HELLO 3 AUTH # | HELLO 3 AUTH me pass # | HELLO 3 # | HELLO #
ACL SETUSER me on ># | ACL SETUSER me on # | ACL SETUSER me <# | ACL SETUSER me '(~a >#)'
ACL SETUSER me '(>#'
ACL 'SETUSER me >#' | ACL SETUSRE me ># | ACL DRYRUN default AUTH #
ACL DRYRUN default MIGRATE h 1 k 0 1 AUTH #
SENTINEL SET default auth-pass # | SENTINEL CONFIG SET sentinel-pass #
MIGRATE host 1 key 0 5 AUTH # | MIGRATE host 1 '' 0 5 AUTH2 me # KEYS a
CLIENT ONCE a 1 MIGRATE h 1 k 0 1 AUTH #
CLIENT ONCE a 1 AUTH # | COMITY.AT eventual AUTH # | COMITY.AT eventual MIGRATE h 1 k 0 1 AUTH #
COMMAND GETKEYS AUTH # | COMMAND GETKEYS MIGRATE h 1 k 0 1 AUTH #
CONFIG SET masterauth # | CONFIG SET primaryauth # | CONFIG SET tls-key-file-pass #
CONFIG SETON 1 masterauth #
CONFIG SET timeout 0 masterauth # | CONFIG SET timeout requirepass # | CONFIG SET 'requirepass #'
CONFIG SET timeout masterauth # x | CONFIG SET 'masterauth #' x | CONFIG ST requirepass #
CONFIG SET comity-alert-to https://a.example/# | CONFIG SET comity-alerts-to https://a.example/#
CONFIG SET comity-alert-to https://a.example/# https://b.example/#
CONFIG SET comity-alert-to https://a.example/# https://b.example/# https://c.example/#
CONFIG SET comity-traces-to a.example/# | CONFIG SET requirepass #
KEYSPACE CREATE a REPLICATION engine OPTION url postgresql://me:#@a.example/db
KEYSPACE CRAETE a OPTION url postgresql://me:#@a.example/db
"""
REPORTS = (
    "SLOWLOG GET 100",
    "COMITY.EVENTS",
    "COMITY.CLUSTER",
    "CONFIG HISTORY",
    "ACL LOG",
    "INFO everything",
)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("in_transaction", [False, True])
def test_secret_appears_nowhere(in_transaction):
    cluster = Cluster(1)
    cluster.elect()
    host, lines, leaks = cluster.hosts[1], [], {}
    host.audit.enabled = True
    host.audit._add_line = lambda *line, **_: lines.append(line)
    assert cluster.call(1, ("CONFIG", "SET", "slowlog-log-slower-than", "0")) == b"+OK\r\n"
    monitor, client, reader = (cluster.connect(1) for _ in range(3))
    cluster.send(1, monitor, ("MONITOR",))
    for command in COMMANDS.strip().replace("\n", "|").split("|"):
        words = shlex.split(command.replace("#", SECRET))
        for each in (["MULTI"], words, ["EXEC"]) if in_transaction else (words,):
            cluster.send(1, client, each)
        cluster.run(100)
        for report in (*REPORTS, "CLIENT LIST", "SLOWLOG RESET"):
            cluster.send(1, reader, report.split())
        cluster.run(100)
        places = {"reply": client, "MONITOR": monitor, "reports": reader}
        shown = {place: cluster.received(1, each) for place, each in places.items()}
        assert all(shown.values()), command
        shown["audit"], lines[:] = str(lines).encode(), []
        if found := [place for place, text in shown.items() if SECRET.encode() in text]:
            leaks[command] = found
    assert not leaks, str(leaks)
