"""Queues: sending, receiving and acknowledging messages, and consumers that extend their leases."""
