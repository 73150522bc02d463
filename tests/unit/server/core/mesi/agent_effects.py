"""Collects an agent's effects, for tests that drive the agent without a CacheNode."""

from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.effects import Effect


def take_effects(agent: Agent) -> list[Effect]:
    effects, agent.effects = agent.effects, []
    return effects
