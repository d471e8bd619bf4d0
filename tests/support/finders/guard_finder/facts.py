"""What users and visitors have seen of one play of a case."""

import dataclasses


@dataclasses.dataclass
class Outcome:
    """What one step was like."""

    step: str
    failed_requests: list[str] = dataclasses.field(default_factory=list)
    # How long it took until the service answered, or the job was done. 0: nothing was awaited
    waited_s: float = 0.0
    problem: str = ""  # why the play could not go on


@dataclasses.dataclass
class Facts:
    outcomes: list[Outcome] = dataclasses.field(default_factory=list)
    killed: list[str] = dataclasses.field(default_factory=list)  # tasks that no step has ended
    lost_files: list[str] = dataclasses.field(default_factory=list)  # their writes had succeeded
    lost_images: list[str] = dataclasses.field(default_factory=list)  # services name them
    notes: list[str] = dataclasses.field(default_factory=list)  # for people, not for the judge

    def __str__(self) -> str:
        lines = []
        for outcome in self.outcomes:
            wait = f"waited {outcome.waited_s:.1f} s" if outcome.waited_s else ""
            failed = len(outcome.failed_requests)
            parts = wait, f"{failed} failed requests" if failed else "", outcome.problem
            lines.append(f"{outcome.step:18}{'; '.join(filter(None, parts))}".rstrip())
        return "\n".join([*lines, *self.notes])
