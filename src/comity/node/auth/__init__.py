"""Access control: ACL checks and the ACL log."""
