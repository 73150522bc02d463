"""The Kubernetes API, with the operator's Lease and Events, and the nodes' HTTP API."""
