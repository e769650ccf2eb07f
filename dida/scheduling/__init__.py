"""The scheduler's decisions, as one pure state machine (`dida.scheduling.machine`).

Three drivers perform its effects: the node, the simulator and the `dida_client` fixture.
"""

from dida.chains.scheduling import LeastActive, Load, RoundRobin  # released under this name

__all__ = ["LeastActive", "Load", "RoundRobin"]
