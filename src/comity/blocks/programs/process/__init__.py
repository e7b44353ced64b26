"""What one life of a process owns, and the errors that it must not hide."""
