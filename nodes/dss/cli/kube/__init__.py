"""The `kubectl dss` plugin, and the helper programs that run in Kubernetes pods.

* `main.py`: the plugin's entry point and command tree
* `kubectl.py`: runs kubectl, and selects the target DSSCluster
* `views.py`: the read-only commands `status`, `members`, `logs` and `tokens`
* `actions.py`: the commands `hand-over`, `replace` and `backup`
* `console.py`: the command `ui`
* `job.py`: runs `dss backup` in the pod of a DSSBackup
* `courier.py`: copies a backup from its PVC to the nodes of a new cluster
"""
