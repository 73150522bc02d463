"""The replicated state machine of one queue partition, with at-least-once delivery.

Start reading at `machine.py`.
"""
