"""Descriptions generated from the command table: COMMAND replies, ACL categories and the reference page."""
