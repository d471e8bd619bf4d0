import pytest

from common import legacy_messages
from common.model.task import TaskStatus
from common.reason_codes import WAITS_FOR_ROOM, Cause, Reason


@pytest.fixture(autouse=True)
def _codes_agree_with_texts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A manager of release 0.4.0 drops a task's code, so its text must mean the same."""
    with_cause = TaskStatus.with_cause

    def checked(status: TaskStatus, cause: Cause) -> TaskStatus:
        decoded = legacy_messages.task_reason("", cause.text)
        is_own_neighbor = (decoded, cause.reason) == (Reason.NO_NEIGHBOR, Reason.NO_ROOM)
        is_new = cause.reason in WAITS_FOR_ROOM  # only if all managers have 0.6.0
        if cause and cause.reason is not Reason.OTHER and not (is_own_neighbor or is_new):
            assert (
                Cause(decoded, cause.text, legacy_messages.task_blocking_resource(cause.text))
                == cause
            )
        return with_cause(status, cause)

    monkeypatch.setattr(TaskStatus, "with_cause", checked)
