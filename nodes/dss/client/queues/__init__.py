"""Queues: sending, receiving and settling messages, and consumers that keep them leased."""
