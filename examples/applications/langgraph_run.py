"""LangGraph. `python langgraph_run.py` adds up 20 squares, one in each step, with a checkpoint after each.

Kill the leader, this program or both, and start it again: it continues from its last checkpoint.
It needs `pip install langgraph langgraph-checkpoint-redis`, and no language model.
"""

import os
import sys
import time
from typing import TypedDict

from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import END, START, StateGraph

URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:7001/0")
STEPS = 20


class State(TypedDict):
    """What a checkpoint holds."""

    step: int
    total: int


def add_square(state: State) -> State:
    """Do one step of slow work."""
    step = state["step"] + 1
    print("step", step, flush=True)
    time.sleep(0.3)
    return {"step": step, "total": state["total"] + step * step}


def main(thread: str) -> None:
    """Start a run, or continue it."""
    builder = StateGraph(State).add_node(add_square).add_edge(START, "add_square")
    builder.add_conditional_edges("add_square", lambda state: "add_square" if state["step"] < STEPS else END)
    config = {"configurable": {"thread_id": thread}, "recursion_limit": 2 * STEPS}
    with RedisSaver.from_conn_string(URL) as saver:
        saver.setup()
        graph = builder.compile(checkpointer=saver)
        start = None if graph.get_state(config).values else {"step": 0, "total": 0}
        # With "sync", a step begins only after the previous checkpoint is stored.
        print("total", graph.invoke(start, config, durability="sync")["total"])
        print("checkpoints", len(list(graph.get_state_history(config))))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "squares")
