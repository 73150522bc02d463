"""A Django shop that keeps its sessions, cache, locks, Celery tasks and schedule in DSS."""
