"""Collects an agent's effects, for tests that drive the agent without a CacheNode."""

from dss.core.mesi.agent import Agent
from dss.core.mesi.effects import Effect


def take_effects(agent: Agent) -> list[Effect]:
    effects, agent.effects = agent.effects, []
    return effects
