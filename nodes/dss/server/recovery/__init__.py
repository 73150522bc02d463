"""`dss recover`: rebuilds a stopped cluster from the data directories that have survived.

Each survivor describes its directory (survey.py). One plan follows from all reports (plan.py), and
each survivor applies its part of that plan (rewrite.py). The plan's id then keeps the survivors
apart from every directory that has not applied the same plan (services/installation.py).
"""
