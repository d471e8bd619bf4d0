"""Commands for the cluster as a whole: its nodes, its users and its backups."""
