"""Backups of volumes with restic, as a node makes, checks and restores them."""
