"""Authentication and authorization: ACL users, passwords, tokens, encryption and the audit log's hash chain.

This package does no I/O and reads no clock; `comity.node.auth.acl` drives it. `users` defines users and
Redis's ACL rules, and `rights` checks a command against a user's permissions.
"""
