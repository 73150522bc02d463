"""Runs the Raft engine on an asyncio loop, and coordinates the nodes of each Raft group.

Start reading at `host.py`.
"""
