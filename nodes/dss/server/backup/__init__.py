"""Creates, verifies, prunes and restores backups. This code runs outside the nodes.

All I/O here is blocking. The `dss.server.consensus` package has the node side: exporting a group's
state, and bootstrapping from a restored one.

Start reading at `archive.py`.
"""
