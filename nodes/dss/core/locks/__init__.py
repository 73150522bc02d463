"""The replicated state machine of the lock group.

Start reading at `machine.py`.
"""
