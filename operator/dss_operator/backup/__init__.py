"""The DSSBackup controller (docs/operations/backup.md).

* `controller.py`: the task that reconciles all DSSBackups into Jobs and CronJobs
* `runs.py`: derives the result of a Job from its status and its pods
* `report.py`: derives a DSSBackup's status from those results
"""
