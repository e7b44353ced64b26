# A write reaches one replica only. One read sees it; the next one asks the other two.
there are 3 nodes
the world is steady

from 0 ms to 40 ms every Store from node 1 to nodes 2, 3 is lost
at 10 ms client 1 asks node 1: set x new
at 20 ms client 2 asks node 1: get x
at 25 ms node 1 is cut off for 100 ms
at 30 ms client 3 asks node 3: get x
