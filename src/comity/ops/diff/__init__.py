"""`comity diff`: compares two running servers by value, with ordinary reads and in bounded memory."""
