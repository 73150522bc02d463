"""Backups outside the nodes: written, checked, pruned, and put into a data directory.

Everything here blocks. A node's part is in `consensus/export.py` and `consensus/seeding.py`.

* `locations.py`: where backups are kept; a folder
* `s3.py`: a bucket
* `archive.py`: one backup written and read back
* `retention.py`: which older backups may be deleted
* `restore.py`: a backup becomes a node's seed
"""
