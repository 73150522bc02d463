"""`dss up`: runs a cluster as local processes, without Docker or Redis.

Each node is started as `python -P -m dss.cli.main node`.

Start reading at `up.py`.
"""
