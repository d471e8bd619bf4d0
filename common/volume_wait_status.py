"""The status of a task that waits for a volume of its node. Managers and agents both set it."""

MESSAGE = "waiting for a volume"


def status_message(volume: str, container: str) -> str:
    """Return the text for the task's `err`."""
    return f"waits for volume {volume}, until container {container} has stopped"
