"""Messaging between nodes, over one authenticated TCP connection (a link) per pair.

Start reading at `ports.py`.
"""
