"""Free ports for the servers of a test, from the same block as its clusters' ports."""

from tools.cluster.ports import free_base_port, free_port

__all__ = ["free_base_port", "free_port"]
