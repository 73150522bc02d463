"""The routes for administrators: status, membership, backups and the backing store."""
