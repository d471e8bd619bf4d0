"""The recovery kit, and the credentials of the repository for backups."""
