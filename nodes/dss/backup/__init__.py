"""Creates, verifies, prunes and restores backups. This code runs outside the nodes.

All I/O here is blocking. The `dss.consensus` package has the node side: exporting a group's state,
and bootstrapping from a restored one.

* `locations.py`: the storage interface, and its implementation for local folders
* `s3.py`: the implementation for S3 buckets
* `web_identity.py`: gets and renews an IAM role's credentials for S3
* `archive.py`: writes and verifies one backup
* `retention.py`: decides which older backups to delete
* `restore.py`: copies a backup into a node's data directory
"""
