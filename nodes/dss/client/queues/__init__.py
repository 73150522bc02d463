"""Queues: sending, receiving and acking messages, and consumers that keep messages leased."""
