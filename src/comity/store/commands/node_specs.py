"""Table entries for the commands that a node answers itself, and handlers for those that may also reach the
log inside a transaction.
"""

from __future__ import annotations

from comity.formats.resp import OK
from comity.formats.versions import FIRST, WITH_COLLECTIONS
from comity.store.command import (
    ALL_SHARDS_TIP,
    ALL_SUCCEEDED_TIP,
    METADATA_ACCESS,
    ONE_KEY,
    READ_ACCESS,
    READ_UPDATE_ACCESS,
    SLOW_ON_MANY_KEYS,
    command,
    node_only,
    subcommand,
)
from comity.store.commands.transactions import client
from comity.store.compat.arguments import WRONG_DATABASE, arity_error, integer
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext


def ping(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PING: return PONG, or the message."""
    if len(args) > 2:
        raise arity_error(args[0])
    return bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"


def echo(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ECHO: return the message."""
    return bulk(args[1])


def select(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SELECT, if it reaches the state machine: accept only 0, because a group stores one database. The
    client's node handles an ordinary SELECT.
    """
    if integer(args[1]) != 0:
        raise CommandError(WRONG_DATABASE)
    return OK


# fmt: off
_CONNECTION_FLAGS = "connection noscript loading stale"
_NO_AUTH_FLAGS = f"{_CONNECTION_FLAGS} fast no_auth allow_busy"


_ALWAYS_AVAILABLE_FLAGS = "loading stale"
_NONDETERMINISTIC_TIP = "nondeterministic_output"

_CLIENT_FILTERS = (
    "ID client-id...|TYPE type|USER username|ADDR addr|LADDR addr|IP ip|NAME name|LIB-NAME name|"
    "LIB-VER version|DB db|FLAGS flags|CAPA capa|NODE node|MAXAGE maxage|IDLE idle|SKIPME yes/no"
)

_CLIENT_SUBCOMMANDS = (
    subcommand("CLIENT ID", 2, _CONNECTION_FLAGS, "5.0.0", "Return the ID of this connection"),
    subcommand("CLIENT GETNAME", 2, _CONNECTION_FLAGS, "2.6.9", "Return the name of this connection"),
    subcommand("CLIENT SETNAME connection-name", 3, _CONNECTION_FLAGS, "2.6.9", "Name this connection"),
    subcommand("CLIENT SETINFO attribute value", 4, _CONNECTION_FLAGS, "7.2.0",
         "Set the LIB-NAME or LIB-VER of this connection"),
    subcommand("CLIENT INFO", 2, _CONNECTION_FLAGS, "6.2.0", "Describe this connection",
        _NONDETERMINISTIC_TIP),
    subcommand(f"CLIENT LIST [{_CLIENT_FILTERS}]...", -2,
         f"admin {_CONNECTION_FLAGS} dangerous", "2.4.0", "List the connections to all nodes",
         _NONDETERMINISTIC_TIP),
    subcommand("CLIENT NO-EVICT ON|OFF", 3, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "No effect: comity does not evict clients"),
    subcommand("CLIENT PAUSE timeout [WRITE|ALL]", -3, f"admin {_CONNECTION_FLAGS} dangerous", "3.0.0",
         "Suspend commands on keys at this node for a number of milliseconds"),
    subcommand("CLIENT UNPAUSE", 2, f"admin {_CONNECTION_FLAGS} dangerous", "6.2.0", "Resume paused clients"),
    subcommand("CLIENT REPLY ON|OFF|SKIP", 3, f"{_CONNECTION_FLAGS} no_multi", "3.2.0",
        "Turn replies to this connection on or off"),
    subcommand("CLIENT TRACKING ON|OFF [REDIRECT client-id] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] "
         "[NOLOOP]", -3, _CONNECTION_FLAGS, "6.0.0",
         "Turn invalidation messages for client-side caching on or off"),
    subcommand("CLIENT TRACKINGINFO", 2, _CONNECTION_FLAGS, "6.2.0",
               "Return the client-side caching settings of this connection"),
    subcommand("CLIENT CACHING YES|NO", 3, _CONNECTION_FLAGS, "6.0.0",
         "Choose whether to track the keys that the next command reads"),
    subcommand("CLIENT GETREDIR", 2, _CONNECTION_FLAGS, "6.0.0",
               "Return the ID of the client that receives the invalidations"),
    subcommand("CLIENT NO-TOUCH ON|OFF", 3, _CONNECTION_FLAGS, "7.2.0",
        "No effect: reads always count for eviction"),
    subcommand("CLIENT ONCE client-id sequence command [argument]...", -5, _CONNECTION_FLAGS, "7.0.0",
         "Execute a command exactly once, even if it is retried within a day"),
    subcommand("CLIENT KILL {ip:port|{{" + _CLIENT_FILTERS + "}...}}", -3,
         f"admin {_CONNECTION_FLAGS} dangerous", "2.4.0", "Close connections on any node"),
    subcommand("CLIENT UNBLOCK client-id [TIMEOUT|ERROR]", -3, f"admin {_CONNECTION_FLAGS} dangerous",
        "5.0.0",
         "Unblock a client that is waiting in a blocking command"),
    subcommand("CLIENT HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "5.0.0", "List the subcommands"),
)

_CONFIG_SUBCOMMANDS = (
    subcommand("CONFIG GET parameter...", -3, f"admin {_CONNECTION_FLAGS} dangerous", "2.0.0",
         "Return the settings that match the patterns"),
    subcommand("CONFIG SET {parameter value}...", -4, f"admin {_CONNECTION_FLAGS} dangerous", "2.0.0",
         "Change settings on all nodes, and persist them"),
    subcommand("CONFIG SETON node {parameter value}...", -5, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Override settings on one node"),
    subcommand("CONFIG RESET node parameter...", -4, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Remove a node's overrides; with node 0, restore the defaults"),
    subcommand("CONFIG DESCRIBE", 2, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Return the runtime settings with their defaults and overrides, as JSON"),
    subcommand("CONFIG HISTORY", 2, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Return the recent configuration changes, as JSON"),
    subcommand("CONFIG UNDO change", 3, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Revert a change listed by CONFIG HISTORY"),
    subcommand("CONFIG RESETSTAT", 2, f"admin {_CONNECTION_FLAGS} dangerous", "2.0.0",
        "Reset the statistics"),
    subcommand("CONFIG REWRITE", 2, f"admin {_CONNECTION_FLAGS} dangerous", "2.8.0",
         "No effect: CONFIG SET already persists settings"),
    subcommand("CONFIG HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "5.0.0", "List the subcommands"),
)

_CLUSTER_SUBCOMMANDS = (
    subcommand("CLUSTER SLOTS", 2, "loading stale", "3.0.0", "List the slot ranges and their nodes",
         _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER SHARDS", 2, "loading stale", "7.0.0", "List the owners of slots, and their replicas",
         _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER NODES", 2, "loading stale", "3.0.0", "List the nodes, one per line",
        _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER INFO", 2, "loading stale", "3.0.0", "Describe the cluster", _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER MYID", 2, "loading stale", "3.0.0", "Return the Redis Cluster ID of this node"),
    subcommand("CLUSTER MYSHARDID", 2, "loading stale", "7.2.0",
               "Return the Redis Cluster shard ID of this node",
         _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER KEYSLOT string", 3, "loading stale", "3.0.0", "Return the hash slot of a key"),
    subcommand("CLUSTER COUNTKEYSINSLOT slot", 3, "stale", "3.0.0",
         "Count a slot's keys in this node's log-replicated shards"),
    subcommand("CLUSTER GETKEYSINSLOT slot count", 4, "stale", "3.0.0",
               "List a slot's keys in this node's log-replicated shards", _NONDETERMINISTIC_TIP),
    subcommand("CLUSTER HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "5.0.0", "List the subcommands"),
)

_FUNCTION_SUBCOMMANDS = (
    subcommand("FUNCTION LOAD [REPLACE] function-code", -3, "noscript dangerous", "7.0.0",
         "Load a library on all nodes"),
    subcommand("FUNCTION DELETE library-name", 3, "noscript dangerous", "7.0.0", "Delete a library"),
    subcommand("FUNCTION FLUSH [ASYNC|SYNC]", -2, "noscript dangerous", "7.0.0", "Delete all libraries"),
    subcommand("FUNCTION LIST [LIBRARYNAME library-name-pattern] [WITHCODE]", -2, "noscript", "7.0.0",
         "List the libraries and their functions"),
    subcommand("FUNCTION DUMP", 2, "noscript", "7.0.0", "Return all libraries, serialized in Redis's format"),
    subcommand("FUNCTION RESTORE serialized-value [FLUSH|APPEND|REPLACE]", -3, "noscript dangerous",
         "7.0.0", "Restore libraries from a FUNCTION DUMP of comity or Redis"),
    subcommand("FUNCTION STATS", 2, "noscript allow_busy", "7.0.0", "Count the libraries and functions"),
    subcommand("FUNCTION KILL", 2, "noscript allow_busy", "7.0.0",
         "Abort the running functions and discard their writes"),
    subcommand("FUNCTION HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "7.0.0", "List the subcommands"),
)

_COMMAND_SUBCOMMANDS = (
    subcommand("COMMAND COUNT", 2, _ALWAYS_AVAILABLE_FLAGS, "2.8.13", "Count the commands"),
    subcommand("COMMAND DOCS [command-name]...", -2, _ALWAYS_AVAILABLE_FLAGS, "7.0.0",
        "Return the documentation of commands",
         "nondeterministic_output_order"),
    subcommand("COMMAND GETKEYS command [argument]...", -4, _ALWAYS_AVAILABLE_FLAGS, "2.8.13",
         "Return the keys that a command accesses"),
    subcommand("COMMAND GETKEYSANDFLAGS command [argument]...", -4, _ALWAYS_AVAILABLE_FLAGS, "7.0.0",
         "Return the keys that a command accesses, with their access flags"),
    subcommand("COMMAND INFO [command-name]...", -2, _ALWAYS_AVAILABLE_FLAGS, "2.8.13",
               "Return the arity, flags and key positions of commands",
         "nondeterministic_output_order"),
    subcommand("COMMAND LIST [FILTERBY {MODULE module-name|ACLCAT category|PATTERN pattern}]", -2,
        _ALWAYS_AVAILABLE_FLAGS,
         "7.0.0", "List the names of commands", "nondeterministic_output_order"),
    subcommand("COMMAND HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "5.0.0", "List the subcommands"),
)

_SENTINEL_SUBCOMMANDS = (
    subcommand("SENTINEL GET-MASTER-ADDR-BY-NAME name", 3, _ALWAYS_AVAILABLE_FLAGS, "2.8.4",
         "Return the host and port of a keyspace's leader"),
    subcommand("SENTINEL MASTER name", 3, _ALWAYS_AVAILABLE_FLAGS, "2.8.4", "Describe a keyspace's leader",
        _NONDETERMINISTIC_TIP),
    subcommand("SENTINEL MASTERS", 2, _ALWAYS_AVAILABLE_FLAGS, "2.8.4",
        "Describe the leaders of all keyspaces", _NONDETERMINISTIC_TIP),
    subcommand("SENTINEL REPLICAS name", 3, _ALWAYS_AVAILABLE_FLAGS, "5.0.0",
        "Describe a keyspace's other replicas",
         _NONDETERMINISTIC_TIP),
    subcommand("SENTINEL SLAVES name", 3, _ALWAYS_AVAILABLE_FLAGS, "2.8.0", "Alias of SENTINEL REPLICAS",
        _NONDETERMINISTIC_TIP),
    subcommand("SENTINEL SENTINELS name", 3, _ALWAYS_AVAILABLE_FLAGS, "2.8.4", "Describe the other nodes",
        _NONDETERMINISTIC_TIP),
    subcommand("SENTINEL CKQUORUM name", 3, _ALWAYS_AVAILABLE_FLAGS, "2.8.4",
               "Check whether a majority of the nodes is reachable"),
    subcommand("SENTINEL MYID", 2, _ALWAYS_AVAILABLE_FLAGS, "6.2.0", "Return the Sentinel ID of this node"),
    subcommand("SENTINEL HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "6.2.0", "List the subcommands"),
)

_KEYSPACE_SYNTAX = (
    "name [REPLICATION protocol] [CONSISTENCY level] [REPLICAS count] [PARTITION hash|range] [SHARDS count] "
    "[NODES node,...|any] [OPTION name value]..."
)
_KEYSPACE_SUBCOMMANDS = (
    subcommand(f"KEYSPACE CREATE {_KEYSPACE_SYNTAX}", -3, f"admin {_CONNECTION_FLAGS}", "7.0.0",
         "Create a keyspace: a key prefix with its own replication. Existing keys migrate into it"),
    subcommand("KEYSPACE LIST", 2, _CONNECTION_FLAGS, "7.0.0", "List the keyspaces"),
    subcommand("KEYSPACE INFO name", 3, _CONNECTION_FLAGS, "7.0.0", "Describe a keyspace, as JSON"),
    subcommand("KEYSPACE EXPLAIN name [TEXT|JSON]", -3, _CONNECTION_FLAGS, "7.0.0",
         "Explain the guarantees of a keyspace, as text or JSON"),
    subcommand(f"KEYSPACE ALTER {_KEYSPACE_SYNTAX}", -3, f"admin {_CONNECTION_FLAGS}", "7.0.0",
         "Change the replication mode, consistency level, replicas or shards of a keyspace online"),
    subcommand("KEYSPACE LEAD name node", 4, f"admin {_CONNECTION_FLAGS}", "7.0.0",
         "Make a node the leader of the keyspace's shards that it replicates"),
    subcommand("KEYSPACE DROP name DELETE|KEEP", -3, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Drop a keyspace. DELETE removes its keys; KEEP moves them to the default keyspace"),
    subcommand("KEYSPACE HELP", 2, _CONNECTION_FLAGS, "7.0.0", "List the subcommands"),
)

_SLOWLOG_SUBCOMMANDS = (
    subcommand("SLOWLOG GET [count]", -2, "admin loading stale", "2.2.12",
         "Return this node's recent slow commands, timed from arrival to reply"),
    subcommand("SLOWLOG LEN", 2, "admin loading stale", "2.2.12", "Count the entries in the slow log"),
    subcommand("SLOWLOG RESET", 2, "admin loading stale", "2.2.12", "Clear the slow log"),
    subcommand("SLOWLOG HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "6.2.0", "List the subcommands"),
)

_LATENCY_SUBCOMMANDS = (
    subcommand("LATENCY LATEST", 2, f"admin {_CONNECTION_FLAGS} dangerous", "2.8.13",
         "Return the latest and worst spike of each event above `latency-monitor-threshold`"),
    subcommand("LATENCY HISTORY event", 3, f"admin {_CONNECTION_FLAGS} dangerous", "2.8.13",
               "Return the latency spikes of one event"),
    subcommand("LATENCY HISTOGRAM [command...]", -2, f"admin {_CONNECTION_FLAGS} dangerous", "7.0.0",
         "Return the latency distribution of commands"),
    subcommand("LATENCY DOCTOR", 2, f"admin {_CONNECTION_FLAGS} dangerous", "2.8.13",
               "Return a readable latency report"),
    subcommand("LATENCY RESET [event...]", -2, f"admin {_CONNECTION_FLAGS} dangerous", "2.8.13",
               "Clear the recorded latency spikes"),
    subcommand("LATENCY HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "2.8.13", "List the subcommands"),
)

_MODULE_SUBCOMMANDS = (
    subcommand("MODULE LIST", 2, "admin noscript dangerous", "4.0.0",
               "Return an empty list: modules are not supported"),
    subcommand("MODULE HELP", 2, _ALWAYS_AVAILABLE_FLAGS, "5.0.0", "List the subcommands"),
)
_SCRIPT_FLAGS = "script noscript stale skip_monitor no_mandatory_keys movablekeys"
_READ_ONLY_SCRIPT_FLAGS = f"readonly {_SCRIPT_FLAGS}"
_SCRIPT_SUBCOMMANDS = (
    subcommand("SCRIPT LOAD script", 3, "noscript stale", "2.6.0",
               "Add a script to the script cache of every node"),
    subcommand("SCRIPT EXISTS sha1...", -3, "noscript", "2.6.0",
               "Check whether scripts are in the script cache"),
    subcommand("SCRIPT FLUSH [ASYNC|SYNC]", -2, "noscript", "2.6.0", "Clear the script cache of this node"),
    subcommand("SCRIPT KILL", 2, "noscript allow_busy", "2.6.0",
         "Abort the running scripts and discard their writes"),
    subcommand("SCRIPT HELP", 2, "loading stale", "5.0.0", "List the subcommands"),
)
_SUBSCRIPTION_FLAGS = "connection pubsub noscript loading stale"
_PUBSUB_SUBCOMMANDS = (
    subcommand("PUBSUB CHANNELS [pattern]", -2, "pubsub loading stale", "2.8.0",
         "List the channels that have subscribers"),
    subcommand("PUBSUB NUMSUB [channel...]", -2, "pubsub loading stale", "2.8.0",
         "Count the subscribers of channels"),
    subcommand("PUBSUB NUMPAT", 2, "pubsub loading stale", "2.8.0",
         "Count the patterns that have subscribers"),
    subcommand("PUBSUB SHARDCHANNELS [pattern]", -2, "pubsub loading stale", "7.0.0",
         "List the shard channels that have subscribers"),
    subcommand("PUBSUB SHARDNUMSUB [channel...]", -2, "pubsub loading stale", "7.0.0",
         "Count the subscribers of shard channels"),
    subcommand("PUBSUB HELP", 2, "loading stale", "6.2.0", "List the subcommands"),
)

COMMANDS = (
    command(
        "PING [message]", -1, "connection fast in_subscribe no_acl_lease", ping, "connection", "1.0.0",
        "Return PONG, or the message", tips=f"{ALL_SHARDS_TIP} {ALL_SUCCEEDED_TIP}", min_format=FIRST,
    ),
    command(
        "ECHO message", 2, "connection loading stale fast no_acl_lease", echo, "connection", "1.0.0",
        "Return the message", min_format=FIRST,
    ),
    command(
        "TIME", 1, "connection loading stale fast", node_only, "server", "2.6.0",
        "Return this node's time, in seconds and microseconds", tips=_NONDETERMINISTIC_TIP,
    ),
    command(
        "HELLO [protover [AUTH username password] [SETNAME clientname]]", -1, f"{_NO_AUTH_FLAGS} secret",
        node_only, "connection", "6.0.0", "Choose the protocol version",
    ),
    command(
        "SELECT index", 2, "connection loading stale fast", select, "connection", "1.0.0",
        "Select a database", min_format=FIRST,
    ),
    command(
        "QUIT", -1, f"{_NO_AUTH_FLAGS} skips_multi in_subscribe",
        node_only, "connection", "1.0.0", "Close the connection",
    ),
    command(
        "RESET", 1, f"{_NO_AUTH_FLAGS} skips_multi in_subscribe", node_only, "connection", "6.2.0",
        "Reset the connection to its initial state",
    ),
    command(
        "COMMAND", -1, f"connection {_ALWAYS_AVAILABLE_FLAGS}", node_only, "server", "2.8.13",
        "Describe all commands", complexity="O(N) in the number of commands",
        tips="nondeterministic_output_order", subcommands=_COMMAND_SUBCOMMANDS,
    ),
    command(
        "CLIENT", -2, "connection", client, "connection", "2.4.0", "Manage client connections",
        complexity="depends on the subcommand", subcommands=_CLIENT_SUBCOMMANDS, min_format=FIRST,
    ),
    command(
        "CONFIG", -2, "connection", node_only, "server", "2.0.0",
        "Read and change settings", complexity="depends on the subcommand", subcommands=_CONFIG_SUBCOMMANDS,
    ),
    command(
        "SLOWLOG", -2, "connection", node_only, "server", "2.2.12", "Inspect the slow log",
        complexity="depends on the subcommand", subcommands=_SLOWLOG_SUBCOMMANDS,
    ),
    command(
        "LATENCY", -2, "connection", node_only, "server", "2.8.13", "Inspect latency statistics",
        complexity="depends on the subcommand", subcommands=_LATENCY_SUBCOMMANDS,
    ),
    command(
        "MONITOR", 1, f"connection admin {_CONNECTION_FLAGS} dangerous", node_only, "server", "1.0.0",
        "Stream the commands that this node receives",
    ),
    command(
        "ROLE", 1, "connection noscript loading stale fast dangerous", node_only, "server", "2.8.12",
        "Return the role, which is always master: every node accepts writes",
    ),
    command(
        "SAVE", 1, "connection admin noscript no_multi dangerous", node_only, "server", "1.0.0",
        "Export all data to an RDB file in the node's `export_dir`; no effect without that setting",
    ),
    command(
        "BGSAVE [SCHEDULE|CANCEL]", -1, "connection admin noscript dangerous", node_only, "server", "1.0.0",
        "Like SAVE, but reply at once",
    ),
    command(
        "BGREWRITEAOF", 1, "connection admin noscript dangerous", node_only, "server", "1.0.0",
        "No effect: the log is compacted automatically",
    ),
    command(
        "LASTSAVE", 1, "connection loading stale fast dangerous", node_only, "server", "1.0.0",
        "Return the time of this node's last successful SAVE or BGSAVE", tips=_NONDETERMINISTIC_TIP,
    ),
    command(
        "SYNC", 1, "connection admin noscript no_multi dangerous", node_only, "server", "1.0.0",
        "Send all data as an RDB file, and close the connection", complexity="O(N) in the size of the data",
    ),
    command(
        "PSYNC replicationid offset", -3, "connection admin noscript no_multi dangerous", node_only, "server",
        "2.8.0", "Like SYNC, after REPLCONF rdb-only 1; replicas are rejected",
        complexity="O(N) in the size of the data",
    ),
    command(
        "REPLCONF [option value ...]", -1, f"{_CONNECTION_FLAGS} admin allow_busy dangerous", node_only,
        "server", "3.0.0", "Set the options of a following SYNC",
    ),
    command(
        "REPLICAOF host port", 3, "connection admin noscript stale dangerous", node_only, "server", "5.0.0",
        "Rejected, except for NO ONE: use `comity import`",
    ),
    command(
        "SLAVEOF host port", 3, "connection admin noscript stale dangerous", node_only, "server", "1.0.0",
        "The former name of REPLICAOF",
    ),
    command(
        "CLUSTER", -2, "connection", node_only, "server", "3.0.0",
        "Inspect the Redis Cluster topology; available only on the cluster port",
        complexity="depends on the subcommand", subcommands=_CLUSTER_SUBCOMMANDS,
    ),
    command(
        "SENTINEL", -2, "connection", node_only, "server", "2.8.4",
        "Discover keyspace leaders through the Redis Sentinel protocol, on any node",
        complexity="depends on the subcommand", subcommands=_SENTINEL_SUBCOMMANDS,
    ),
    command(
        "READONLY", 1, "connection loading stale fast", node_only, "connection", "3.0.0",
        "On the cluster port, allow reads from this node's replicas",
    ),
    command(
        "READWRITE", 1, "connection loading stale fast", node_only, "connection", "3.0.0",
        "On the cluster port, allow reads only from the slots that this node owns",
    ),
    command(
        "ASKING", 1, "connection fast", node_only, "connection", "3.0.0",
        "No effect: the cluster port never sends ASK redirections",
    ),
    command(
        "WAIT numreplicas timeout", 3, "connection noscript", node_only, "connection", "3.0.0",
        "Wait until this many further replicas have the connection's writes, and return their number",
        tips="request_policy:all_shards response_policy:agg_min",
    ),
    command(
        "WAITAOF numlocal numreplicas timeout", 4, "connection noscript", node_only, "connection", "7.2.0",
        "Like WAIT, and also report whether the first copy of the writes is on disk",
    ),
    command(
        "MODULE", -2, "connection", node_only, "server", "4.0.0", "List modules; comity supports none",
        complexity="depends on the subcommand", subcommands=_MODULE_SUBCOMMANDS,
    ),
    command(
        "EVAL script numkeys [key...] [arg...]", -3, _SCRIPT_FLAGS, node_only, "scripting", "2.6.0",
        "Run a Lua script", numkeys_at=2, access=READ_UPDATE_ACCESS, complexity="depends on the script",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "EVALSHA sha1 numkeys [key...] [arg...]", -3, _SCRIPT_FLAGS, node_only, "scripting", "2.6.0",
        "Run a cached script by its SHA-1 digest", numkeys_at=2, access=READ_UPDATE_ACCESS,
        complexity="depends on the script", min_format=WITH_COLLECTIONS,
    ),
    command(
        "EVAL_RO script numkeys [key...] [arg...]", -3, _READ_ONLY_SCRIPT_FLAGS, node_only, "scripting",
        "7.0.0", "Run a read-only Lua script", numkeys_at=2, access=READ_ACCESS,
        complexity="depends on the script", min_format=WITH_COLLECTIONS,
    ),
    command(
        "EVALSHA_RO sha1 numkeys [key...] [arg...]", -3, _READ_ONLY_SCRIPT_FLAGS, node_only, "scripting",
        "7.0.0", "Run a cached read-only script by its SHA-1 digest", numkeys_at=2, access=READ_ACCESS,
        complexity="depends on the script", min_format=WITH_COLLECTIONS,
    ),
    command(
        "FCALL function numkeys [key...] [arg...]", -3, _SCRIPT_FLAGS, node_only, "scripting", "7.0.0",
        "Call a function", numkeys_at=2, access=READ_UPDATE_ACCESS, complexity="depends on the function",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "FCALL_RO function numkeys [key...] [arg...]", -3, _READ_ONLY_SCRIPT_FLAGS, node_only, "scripting",
        "7.0.0", "Call a read-only function", numkeys_at=2, access=READ_ACCESS,
        complexity="depends on the function", min_format=WITH_COLLECTIONS,
    ),
    command(
        "SCRIPT", -2, "connection", node_only, "scripting", "2.6.0", "Manage the script cache",
        complexity="depends on the subcommand", subcommands=_SCRIPT_SUBCOMMANDS, min_format=WITH_COLLECTIONS,
    ),
    command(
        "SUBSCRIBE channel...", -2, f"{_SUBSCRIPTION_FLAGS} in_subscribe", node_only, "pubsub", "2.0.0",
        "Subscribe to channels", complexity="O(N) in the channels", min_format=WITH_COLLECTIONS,
    ),
    command(
        "UNSUBSCRIBE [channel...]", -1, f"{_SUBSCRIPTION_FLAGS} in_subscribe", node_only, "pubsub", "2.0.0",
        "Unsubscribe from the given channels, or from all", complexity="O(N) in the channels",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "PSUBSCRIBE pattern...", -2, f"{_SUBSCRIPTION_FLAGS} in_subscribe", node_only, "pubsub", "2.0.0",
        "Subscribe to the channels that match patterns", complexity="O(N) in the patterns",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "PUNSUBSCRIBE [pattern...]", -1, f"{_SUBSCRIPTION_FLAGS} in_subscribe", node_only, "pubsub", "2.0.0",
        "Unsubscribe from the given patterns, or from all", complexity="O(N) in the patterns",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "SSUBSCRIBE channel...", -2, f"{_SUBSCRIPTION_FLAGS} in_subscribe shard_channels", node_only,
        "pubsub", "7.0.0", "Subscribe to shard channels", complexity="O(N) in the channels",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "SUNSUBSCRIBE [channel...]", -1, f"{_SUBSCRIPTION_FLAGS} in_subscribe shard_channels", node_only,
        "pubsub", "7.0.0", "Unsubscribe from the given shard channels, or from all",
        complexity="O(N) in the channels", min_format=WITH_COLLECTIONS,
    ),
    command(
        "PUBLISH channel message", 3, "connection pubsub loading stale fast publishes", node_only, "pubsub",
        "2.0.0", "Publish a message on all nodes, and return the number of receivers",
        complexity="O(N+M), N subscribers and M patterns", min_format=WITH_COLLECTIONS,
    ),
    command(
        "SPUBLISH channel message", 3, "connection pubsub loading stale fast publishes shard_channels",
        node_only, "pubsub", "7.0.0",
        "Publish a message to a shard channel, and return the number of receivers",
        complexity="O(N) in the subscribers", min_format=WITH_COLLECTIONS,
    ),
    command(
        "PUBSUB", -2, "connection", node_only, "pubsub", "2.8.0", "Inspect Pub/Sub subscriptions",
        complexity="depends on the subcommand", subcommands=_PUBSUB_SUBCOMMANDS, min_format=WITH_COLLECTIONS,
    ),
    command(
        "FUNCTION", -2, "connection", node_only, "scripting", "7.0.0", "Manage function libraries",
        complexity="depends on the subcommand", subcommands=_FUNCTION_SUBCOMMANDS,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "INFO [section]...", -1, f"connection {_ALWAYS_AVAILABLE_FLAGS} dangerous", node_only,
        "server",
        "1.0.0", "Return information and statistics about this node",
        tips=f"{_NONDETERMINISTIC_TIP} {ALL_SHARDS_TIP} response_policy:special",
    ),
    command(
        "COMITY.CONSISTENCY [linearizable|sequential|causal|session|eventual|default]", -1,
        f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Get or set the consistency level of this connection",
    ),
    command(
        "COMITY.AT level [QUORUM read write] command [argument]...", -3, _CONNECTION_FLAGS, node_only,
        "comity", "7.0.0", "Execute one command with its own consistency level or quorum sizes",
        complexity="depends on the command",
    ),
    command(
        "COMITY.QUORUM [read write]", -1, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Get or set this connection's quorum sizes in quorum keyspaces; 0 uses the keyspace's",
    ),
    command(
        "COMITY.SIBLINGS key", 2, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Return the concurrent values of a key that this replica knows",
        key=ONE_KEY, access=METADATA_ACCESS,
    ),
    command(
        "COMITY.SESSION [token]", -1, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Return this connection's session token, or resume a session from a token",
    ),
    command(
        "KEYSPACE", -2, f"{_CONNECTION_FLAGS} admin", node_only, "comity", "7.0.0",
        "Manage keyspaces", complexity="depends on the subcommand",
        subcommands=_KEYSPACE_SUBCOMMANDS,
    ),
    command(
        "COMITY.DIGEST [keyspace]", -1, f"{_CONNECTION_FLAGS} dangerous", node_only, "comity", "7.0.0",
        "Return the applied index and a digest of all data of this replica",
        complexity="O(N) in the size of all data", slow_on=SLOW_ON_MANY_KEYS,
    ),
    command(
        "COMITY.STATUS [TEXT|JSON]", -1, f"{_CONNECTION_FLAGS} dangerous", node_only, "comity", "7.0.0",
        "Return the status of this node and its keyspaces, as JSON or text",
    ),
    command(
        "COMITY.CLUSTER [since]", -1, f"{_CONNECTION_FLAGS} dangerous", node_only, "comity", "7.0.0",
        "Return the last known status of all nodes, as JSON, and request fresh reports",
    ),
    command(
        "COMITY.FINALIZE", 1, f"{_CONNECTION_FLAGS} admin dangerous", node_only, "comity", "7.0.0",
        "Finalize a rolling upgrade, and return the new cluster format version",
    ),
    command(
        "COMITY.RESETCLOCK [seconds]", -1, f"{_CONNECTION_FLAGS} admin dangerous", node_only, "comity",
        "7.0.0",
        "Propose to reset the time of this node's led logs that are ahead; return their count",
        complexity="O(N) in the number of keys that expire within the given seconds",
    ),
    command(
        "COMITY.SCOPE [NODE|CLUSTER]", -1, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Get or set whether subscriber counts and CLIENT LIST, KILL and UNBLOCK cover this node or all",
    ),
    command(
        "COMITY.ROUTES", 1, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Return the routing table for clients: nodes, leaders and this node's latency",
        complexity="O(N) in the number of keyspaces",
    ),
    command(
        "COMITY.SIGNED keyspace order", 3, f"{_CONNECTION_FLAGS} no_auth", node_only, "comity", "7.0.0",
        "Execute a signed request in a Byzantine keyspace, and return a signed reply",
    ),
    command(
        "COMITY.CHARTER keyspace [amendment]", -2, f"{_CONNECTION_FLAGS} no_auth", node_only, "comity",
        "7.0.0",
        "Return a Byzantine replica's status as JSON, or submit a signed charter amendment",
    ),
    command(
        "COMITY.EVENTS [since]", -1, f"{_CONNECTION_FLAGS} dangerous", node_only, "comity", "7.0.0",
        "Return this node's recent events as JSON, optionally only those after a timestamp",
    ),
    command(
        "COMITY.TRACE traceparent", 2, f"{_CONNECTION_FLAGS} fast", node_only, "comity", "7.0.0",
        "Trace the next command as a child of a W3C traceparent",
    ),
    command(
        "COMITY.SPANS trace", 2, f"{_CONNECTION_FLAGS} dangerous", node_only, "comity", "7.0.0",
        "Return the known spans of a trace as JSON, and request the rest from other nodes",
    ),
    command(
        "COMITY.BACKUP [request]", -1, f"{_CONNECTION_FLAGS} admin dangerous", node_only, "comity", "7.0.0",
        "Return the backup status as JSON; `comity backup` uses the form with an argument",
    ),
    command(
        "COMITY.VERDICT json", 2, f"{_CONNECTION_FLAGS} admin", node_only, "comity", "7.0.0",
        "Record a result of the consistency probe, `comity probe`",
    ),
)
# fmt: on
