"""Which node commands a disposable process (`comity serve --backend`) accepts.

Its catalogue is in memory, so it rejects every command that would store something there. A name stands for a
command without subcommands, or for one subcommand. A command that is in no list here is rejected too.
"""

from comity.formats import resp
from comity.store.command import Command


def _names(text: str) -> frozenset[str]:
    """Return the names in a text, in which `a|b,c` stands for `a|b` and `a|c`."""
    words = [word.rpartition("|") for word in text.split()]
    return frozenset(container + bar + name for container, bar, names in words for name in names.split(","))


STATELESS = _names("""
    acl|cat,dryrun,genpass,getuser,list,save,users,whoami asking auth bgrewriteaof
    client|caching,getname,getredir,id,info,no-evict,no-touch,once,reply,setinfo,setname,tracking,trackinginfo
    cluster|countkeysinslot,getkeysinslot,info,keyslot,myid,myshardid,nodes,shards,slots
    comity.at comity.cluster comity.consistency comity.finalize comity.pin comity.quorum comity.routes
    comity.scope comity.session comity.siblings comity.status comity.writes|status
    command|count,docs,getkeys,getkeysandflags,info,list config|describe,get,history,rewrite discard echo exec
    ft._list ft.aggregate ft.cursor ft.info ft.search function|delete,dump,flush,kill,list,stats hello info
    keyspace|explain,info,list lastsave module|list multi ping quit readonly readwrite replconf replicaof
    reset rev.copying role select
    sentinel|ckquorum,get-master-addr-by-name,get-primary-addr-by-name,master,masters
    sentinel|myid,primaries,primary,replicas,sentinels,slaves slaveof time unwatch wait waitaof watch
""")
"""The commands that leave nothing behind, except in their connection or in the backend."""

PER_PROCESS = _names("""
    acl|log client|kill,list,pause,unblock,unpause comity.destructive comity.events comity.resetclock
    comity.scrub comity.spans comity.trace comity.verdict config|resetstat
    latency|doctor,histogram,history,latest,reset monitor psubscribe publish
    pubsub|channels,numpat,numsub,shardchannels,shardnumsub punsubscribe script|exists,flush,kill,load
    slowlog|get,len,reset spublish ssubscribe subscribe sunsubscribe unsubscribe
""")
"""The commands whose state belongs to one process and ends with it, as the manual says."""

RUN_A_CLUSTER = "run a cluster for that"
_REJECTED_BY_ADVICE = {
    "start it with --set NAME=VALUE or COMITY_SET_NAME": "config|reset,set,seton,undo",
    "start it with --set requirepass=PASSWORD, or with users in the directory of --secrets": """
        acl|deluser,load,setuser comity.token|issue,revoke
    """,
    "run `comity keyspace stored URL`, which needs no server": "keyspace|stored",
    f"use EVAL, or {RUN_A_CLUSTER}": "function|load,restore",
    "use the backend's own tools, such as pg_dump": "bgsave comity.backup comity.digest psync save sync",
    RUN_A_CLUSTER: """
        comity.changes comity.charter comity.clusterid comity.identify comity.signed comity.token|invite
        comity.writes|block,blockredis,claim,follow,lift,promote,report ft.aliasadd ft.aliasdel ft.aliasupdate
        ft.alter ft.create ft.dropindex keyspace|alter,attach,create,drop,isolate,lead,reserve swapdb
    """,
}
REJECTED = {name: advice for advice, text in _REJECTED_BY_ADVICE.items() for name in _names(text)}
"""The rejected commands, each with what to do instead."""


def rejection_text(what: str, advice: str = RUN_A_CLUSTER) -> str:
    """Say why a disposable process does not do something."""
    return f"{what} is not available with --backend, because this process stores nothing itself; {advice}"


def rejection(entry: Command) -> bytes | None:
    """Return the error for a call of the command or subcommand `entry`, or None if it may run."""
    name = entry.name.decode().lower()
    if name in STATELESS or name in PER_PROCESS or name.endswith("|help") or name.startswith("memory"):
        return None
    # A container is the entry only of a call without a known subcommand.
    if entry.subcommands:
        return None
    return resp.error(f"ERR {rejection_text(entry.title, REJECTED.get(name, RUN_A_CLUSTER))}")
