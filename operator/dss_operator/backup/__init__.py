"""The DSSBackup controller (docs/operations/backup.md)."""
