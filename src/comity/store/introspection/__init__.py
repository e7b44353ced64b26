"""Descriptions generated from the command table: COMMAND replies and ACL categories."""
