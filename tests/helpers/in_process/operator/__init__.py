"""Fixtures that run the real operator against a fake Kubernetes API and fake nodes."""
