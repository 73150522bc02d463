"""A backing store in two Redis servers. Redis copies the data, and the lock nodes record the roles.

Start reading at `decide.py`.
"""
