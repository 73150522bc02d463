"""The model of a cluster (`model.py`), and its rendering for Kubernetes or local use.

Files that are generated only at development time are rendered by `tools/generate`.
"""
