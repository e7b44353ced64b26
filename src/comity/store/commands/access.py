"""Table entries for AUTH, ACL and COMITY.TOKEN, which the node handles rather than the state machine."""

from __future__ import annotations

from comity.store.command import command, node_only, subcommand

# fmt: off
_ADMIN_FLAGS = "admin noscript dangerous loading stale"
_COMMON_FLAGS = "noscript loading stale"
_ACL_SUBCOMMANDS = (
    subcommand("ACL CAT [category]", -2, _COMMON_FLAGS, "6.0.0",
               "List the ACL categories, or the commands in one category"),
    subcommand("ACL DELUSER username...", -3, _ADMIN_FLAGS, "6.0.0",
         "Remove users on all nodes, and close their connections"),
    subcommand("ACL DRYRUN username command [arg]...", -4, _ADMIN_FLAGS, "7.0.0",
         "Check whether a user may run a command, without running it"),
    subcommand("ACL GENPASS [bits]", -2, _COMMON_FLAGS, "6.0.0", "Generate a random password"),
    subcommand("ACL GETUSER username", 3, _ADMIN_FLAGS, "6.0.0", "Describe a user"),
    subcommand("ACL LIST", 2, _ADMIN_FLAGS, "6.0.0", "List the users with their rules"),
    subcommand("ACL LOAD", 2, _ADMIN_FLAGS, "6.0.0",
               "Not supported: users are stored in the cluster, not in a file"),
    subcommand("ACL LOG [count|RESET]", -2, _ADMIN_FLAGS, "6.0.0",
         "List the requests that this node recently denied"),
    subcommand("ACL SAVE", 2, _ADMIN_FLAGS, "6.0.0", "No effect: ACL SETUSER already persists users"),
    subcommand("ACL SETUSER username [rule]...", -3, _ADMIN_FLAGS, "6.0.0",
         "Create or modify a user; the change applies on all nodes before the reply"),
    subcommand("ACL USERS", 2, _ADMIN_FLAGS, "6.0.0", "List the names of the users"),
    subcommand("ACL WHOAMI", 2, _COMMON_FLAGS, "6.0.0", "Return the name of this connection's user"),
    subcommand("ACL HELP", 2, "loading stale", "6.0.0", "List the subcommands"),
)
_TOKEN_SUBCOMMANDS = (
    subcommand("COMITY.TOKEN ISSUE username seconds", 4, _ADMIN_FLAGS, "7.0.0",
         "Create an expiring access token for a user, and return it with its ID"),
    subcommand("COMITY.TOKEN REVOKE number", 3, _ADMIN_FLAGS, "7.0.0",
         "Revoke an access token on all nodes, and close the connections that used it"),
    subcommand("COMITY.TOKEN INVITE node", 3, _ADMIN_FLAGS, "7.0.0",
         "Create a single-use join token for a new node"),
    subcommand("COMITY.TOKEN HELP", 2, _COMMON_FLAGS, "7.0.0", "List the subcommands"),
)

COMMANDS = (
    command(
        "AUTH [username] password", -2, f"connection {_COMMON_FLAGS} fast no_auth allow_busy secret",
        node_only,
        "connection", "1.0.0", "Authenticate with a password or an access token",
    ),
    command(
        "ACL", -2, "connection secret", node_only, "server", "6.0.0", "Manage users and permissions",
        complexity="depends on the subcommand", subcommands=_ACL_SUBCOMMANDS,
    ),
    command(
        "COMITY.TOKEN", -2, "connection secret", node_only, "comity", "7.0.0",
        "Manage access tokens and join tokens", complexity="depends on the subcommand",
        subcommands=_TOKEN_SUBCOMMANDS,
    ),
)
# fmt: on
