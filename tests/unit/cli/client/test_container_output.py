"""Checks that the output of containers is complete, in whatever pieces it arrives."""

import struct

import pytest

from cli.client.errors import CliError
from cli.client.terminal import OutputPrinter


def frame(stream: int, data: bytes) -> bytes:
    return struct.pack(">BxxxL", stream, len(data)) + data


@pytest.mark.parametrize("size", [1, 7, 9, 1000])
def test_output_is_complete_if_frames_arrive_in_pieces(
    size: int, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    sent = frame(1, b"one\n") + frame(1, b"two\n") + frame(2, b"bad\n") + frame(1, b"") * 3
    sent += frame(1, b"x" * 500) + b"\1\0"
    output = OutputPrinter(is_tty=False)
    for place in range(0, len(sent), size):
        output.feed(sent[place : place + size])
    assert capfdbinary.readouterr() == (b"one\ntwo\n" + b"x" * 500, b"bad\n")


def test_terminal_output_is_not_read_as_frames(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    OutputPrinter(is_tty=True).feed(frame(2, b"raw"))
    assert capfdbinary.readouterr().out == frame(2, b"raw")


def test_an_error_frame_ends_the_output_with_its_message(
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    with pytest.raises(CliError, match="the log is gone"):
        OutputPrinter(is_tty=False).feed(frame(1, b"begun\n") + frame(3, b"the log is gone"))
    assert capfdbinary.readouterr().out == b"begun\n"
