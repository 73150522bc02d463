"""The `kubectl dss` plugin, and the helper programs that run in Kubernetes pods."""
