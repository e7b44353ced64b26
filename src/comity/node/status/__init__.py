"""When somebody is to be told, and that he is told once: `rules` says when, `alarm` sees to it."""
