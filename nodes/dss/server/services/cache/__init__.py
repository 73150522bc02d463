"""The cache service: client operations, built on the coherence state machine (core/mesi).

Start reading at `process.py`.
"""
