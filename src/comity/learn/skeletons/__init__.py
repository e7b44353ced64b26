"""What `comity new protocol` writes, with the name of the protocol in place of the word "skeleton"."""
