"""The lock service, which connects clients to the replicated lock group.

Start reading at `service.py`.
"""
