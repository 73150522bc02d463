"""Admission control: decides when a node executes each client request. Start at `control.py`."""
