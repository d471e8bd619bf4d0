"""What the judge gets to see. All times are those of `time.monotonic`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Visit:
    """A page with its files, or a job. A job that is done has the status 200."""

    began_s: float
    status: int = 0  # 0: no answer
    release: int = 0  # 0: not from a task, such as a proxy's error page
    failed_files: tuple[str, ...] = ()
    error: str = ""  # why there is no answer

    def __str__(self) -> str:
        page = self.error or f"status {self.status}"
        if self.release:
            page += f" from release {self.release}"
        return ", ".join([page, *self.failed_files])


@dataclass(frozen=True)
class Life:
    """A task, as it has reported itself. It breaks or has booted at `changed_s`."""

    started_s: float
    changed_s: float


@dataclass(frozen=True)
class Command:
    """A `shoal` command that has ended."""

    exit_code: int
    output: str
    ended_s: float


@dataclass(frozen=True)
class Outcome:
    """The stack at some time after the command."""

    visits: list[Visit]
    verdicts: list[str]  # of the second deployment, and of those after it
