"""Changes that take several reconciles, such as upgrades and scaling.

Each reconcile derives the next step from the Kubernetes API and the nodes' responses, so the
operator may crash at any point.
"""
