"""The Kubernetes operator, which reconciles `DSSCluster` and `DSSBackup` resources.

This package talks to the Kubernetes API and runs one reconcile loop per cluster. The objects that
make up a cluster are rendered by `dss.deploy.kube`, and stuck elections are diagnosed by
`dss.remediation`. operator/README.md describes the modules.
"""
