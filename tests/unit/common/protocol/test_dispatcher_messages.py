"""Tests how agents and managers handle messages that they cannot read."""

import errno
import os

import msgspec
import pytest

from common.errors import ShoalError, describe_error
from common.model.task import TaskStatus
from common.protocol import validate_agent_reports
from common.protocol.dispatcher import UnknownMessage, decode_from_agent, decode_to_agent, encode
from common.protocol.local_volumes import VolumeReply
from worker.volumes.disk_errors import translate_disk_errors


@pytest.mark.parametrize("decode", [decode_from_agent, decode_to_agent])
def test_unknown_messages_are_accepted_and_invalid_ones_refused(decode) -> None:
    assert decode(msgspec.msgpack.encode({"type": "news", "a": [1]})) == UnknownMessage("news")
    for broken in ({"type": "applied"}, {"type": "logs-credit", "request_id": 1}, {"a": 1}, [1]):
        with pytest.raises(msgspec.ValidationError):
            decode(msgspec.msgpack.encode(broken))
    with pytest.raises(msgspec.DecodeError):
        decode(b"\xc1")


def test_an_error_about_a_file_name_that_is_not_utf8_can_be_sent() -> None:
    with pytest.raises(ShoalError) as caught, translate_disk_errors("copy data for a backup"):
        raise OSError(errno.ENOSPC, "No space left on device", os.fsdecode(b"caf\xe9.jpg"))
    reply = VolumeReply(request_id="1", error=describe_error(caught.value))
    assert decode_from_agent(encode(reply)) == reply


@pytest.mark.parametrize("time", ["9999-12-31T23:59:59-23:00", "0001-01-01T00:00:00+23:00"])
def test_a_status_whose_time_cannot_be_stored_is_refused(time: str) -> None:
    data = msgspec.msgpack.encode({"State": "running", "Timestamp": time})
    assert not validate_agent_reports.is_valid_agent_status(
        msgspec.msgpack.decode(data, type=TaskStatus)
    )
