"""Who somebody is, and what he may do: users and their rules, passwords, tokens, the chain of the audit log.

Nothing here has a clock, a socket or a file: a node asks, and decides when (`comity.node.auth.acl`).
`users` has the users as values and Redis's rules that change them; `rights` says of a command whether a user
may give it.
"""

from __future__ import annotations
