"""The DSSBackup controller (docs/operations/backup.md).

* `controller.py`: the task that reconciles all DSSBackups into Jobs and CronJobs
* `adoption.py`: decides which objects and results a recreated DSSBackup inherits
* `runs.py`: derives the result of a Job from its status and its pods
* `report.py`: derives a DSSBackup's status from those results
"""
