"""Names the jobs that the cluster creates for the backups of a service."""


def backup_job_name(service: str) -> str:
    """Return the name of the job that backs up `service`."""
    return f"{service}-backup"


def restore_job_name(service: str) -> str:
    """Return the name of the job that restores the volumes of `service`."""
    return f"{service}-restore"
