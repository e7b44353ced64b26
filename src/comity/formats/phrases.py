"""The fragments that code looks for in an error, where the error's code does not tell enough.

The reader and the node may be of different releases, so no value may change, and an error must keep each
fragment that it has. Each says what a reader may conclude, and names the first release that looks for it.
Errors that are produced while a log entry is applied are stored bytes, and are spelled out in `store/`;
`node/clients/wording.py` builds what clients get for them.
"""

# -- whether a command was executed

NOTHING_DONE = "nothing was done"
"""After TRYAGAIN, CLUSTERDOWN or LOADING, the node rejected the command, which is safe to repeat. A script
can write, and then fail with the same code. Since 0da88543.
"""
STARTING = "comity is starting"
"""Like `NOTHING_DONE`, before the node has opened its log. Since b195f65a."""
KEYSPACES_NOT_LOADED = "has not loaded the list of keyspaces"
"""Like `NOTHING_DONE`, before the node has a catalogue. Since b195f65a."""
KEYSPACES_NOT_CREATED = "are not created yet"
"""Like `NOTHING_DONE`, until the keyspaces of the node's settings exist. Since b195f65a."""
KEYSPACE_NOT_ACTIVE = "is being created or dropped"
"""Like `NOTHING_DONE`, while an earlier release changes the keyspace. Since b195f65a."""
REJECTIONS = (NOTHING_DONE, STARTING, KEYSPACES_NOT_LOADED, KEYSPACES_NOT_CREATED, KEYSPACE_NOT_ACTIVE)
"""A client runs a script again if its error has one of these and of `REJECTION_CODES`, and no
`SCRIPT_LOCATION`. A node therefore removes them from such an error of a script's own.
"""
REJECTION_CODES = ("CLUSTERDOWN", "LOADING", "TRYAGAIN")
"""The codes of the rejections that may clear up on another node, or after a short wait. Since 0da88543."""
STOPPING = "this node is stopping"
"""A retry should go to another node. Since ad57317c."""
INTERNAL_ERROR = "ERR internal error"
"""The start of the error for a defect. The command may have been partly executed. Since 48b2b363."""

# -- request IDs

UNKNOWN_CLIENT_ID = "this client id is not known"
"""The request will never be executed under this ID, but an earlier attempt may have been. Since 0da88543."""
REPLY_DROPPED = "no longer stored"
"""The request was or may have been executed, and no retry will get its reply. Since b195f65a."""
CLIENT_COMMAND = "CLIENT "
"""In reply to a request with an ID: this attempt was not executed, and the request must be sent without an
ID. Since 0da88543.
"""
CLIENT_ONCE = f"{CLIENT_COMMAND}ONCE"
"""The form in which a node's errors have `CLIENT_COMMAND`. Since 109c340b, before `NEEDS_LOG`."""
CLIENT_ONCE_NAME = "'client|once'"
"""Like `CLIENT_COMMAND`, in an error about arity or permissions. Since 0da88543."""
TOO_MANY_CLIENT_IDS = "clients that number their requests"
"""Like `CLIENT_COMMAND`, from a group that cannot record another client. Since 0da88543."""
NO_TRANSACTION = "in no transaction"
"""Like `CLIENT_COMMAND`, if the ID would need a transaction that the keys do not allow. Since 0da88543."""
UPGRADE_PENDING = "once every node"
"""Like `CLIENT_COMMAND`, until an upgrade is finalized. Since 0da88543."""
NEEDS_LOG = "needs a log"
"""After `CLIENT_ONCE`: the keyspace is leaderless, and takes no request IDs. Since 109c340b."""

# -- sessions and change feeds

SESSION_TOKEN = "session token"  # noqa: S105
"""In reply to COMITY.SESSION: no node will accept the token, so the client drops it. Since 0da88543."""
CANNOT_MERGE_TOKENS = "give the token to a new connection"
"""The node has no replica with which to merge two tokens. A new connection accepts one. Since 0da88543."""
CURSOR_ADVICE = "; start again"
"""After BADCURSOR, the reason ends here, and advice for users of the command follows. Since b195f65a."""

# -- operations

REQUIRES_FINALIZE = (
    f"requires `comity upgrade finalize`; run it {UPGRADE_PENDING} runs this version of comity"
)
"""The cluster's format lacks the feature, so the cluster has none of its data. Since b195f65a."""
FENCED_FOLLOWER = "this follower"
"""After READONLY, the standby rejects this follower for good. Since b195f65a."""
STILL_BEING_REMOVED = "are still being removed, which can take half a minute; try again"
"""The keyspace can be created once the shards of a dropped one are gone. Since 109c340b."""
CATCHING_UP = "still catching up"
"""The start of the refusal to promote a learner that is behind. A later attempt may succeed. Protocols
cannot import this module, so Raft spells it out. Since 4cec186f.
"""
UNKNOWN_ANALYSIS = "`ANALYSIS`"
"""In reply to FT.CREATE: the node's release has only the plain analysis. Since 109c340b."""

# -- between nodes

BACKEND_DOWN = "CLUSTERDOWN the engine of '"
"""The start of the error for a command that an external backend has not served in time. It was not executed.
Since 48b2b363, and its first three words since 0da88543.
"""
BACKEND_UNKNOWN = "INDETERMINATE external backend of keyspace '"
"""The start of the error for a write that an external backend may have stored. Since 48b2b363."""
LOST_STATE = "is back with an empty data directory"
"""After the node ID in a handshake rejection: that node has lost its data. Since 8432aa1."""
OLD_COPY = "is back with an old copy of its data directory"
"""Like `LOST_STATE`, for a node that has less progress than was recorded. Since format 15."""
NOT_A_MEMBER = "this node is not a member of the cluster"
"""The start of the health of a node that was removed, or is still being added. Since fe7a8fd8."""
LACKS_STEMMER = "lacks the stemmer that"
"""Like `LOST_STATE`, for a node that cannot keep one of the cluster's search indexes. Since 48b2b363."""
READMITTED = "is readmitted, and restarts after incarnation"
"""Like `LOST_STATE`, for a gateway that must restart after the number that follows. Since bb0b191e."""

# -- Redis's wording
# These are also looked for in the errors of other servers. A node says what Redis says, and a tuple has the
# variants of several servers.

DISCARDED = "Transaction discarded because of: "
"""EXEC itself was refused, for the reason that follows, and nothing was executed. Since 0da88543."""
SCRIPT_LOCATION = r" script: \S+, on @"
"""A pattern: a command raised the error inside a script, which may have written before. Since b195f65a."""
WRONG_ARITY = "wrong number of arguments"
"""The server does not know this form of the command. Since 109c340b."""
UNKNOWN_COMMAND = "unknown command"
"""In lower case: the server lacks the command. Since 4cec186f."""
NO_SUCH_COMMAND = (UNKNOWN_COMMAND, "unknown subcommand", "unsupported command")
"""In lower case: the server lacks the command or subcommand, as opposed to forbidding it. Since 4cec186f."""
CLIENT_DENIED = "'client"
"""In lower case, after NOPERM: the user may not send request IDs. Since 109c340b."""
NO_PASSWORD = ("no password is set", "without any password configured")
"""The server has no password, and accepts a connection without a login. Since 4cec186f."""
NO_DATABASE = ("out of range", "invalid db index", "cluster mode")
"""In lower case, in reply to SELECT: the database does not exist. Since b195f65a."""
NO_CLUSTER = ("support disabled", "is disabled.", "not enabled")
"""In reply to CLUSTER NODES: the server is no node of a Redis Cluster. Since 4cec186f."""
NOT_FOUND = "not found"
"""The function library or search index does not exist. Since 109c340b."""
NO_INDEX = ("unknown index name", "no such index", NOT_FOUND)
"""In lower case: the name means no search index. Since 109c340b."""
DUPLICATE_INDEX = "Index already exists"
"""FT.CREATE has left an index of this name as it was. Since 109c340b."""
NO_ALIAS = "Alias does not exist"
"""FT.ALIASDEL had nothing to delete. Since 109c340b."""
