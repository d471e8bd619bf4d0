"""Tests the warning for `--mount src=$UNSET`."""

from cli.flags.flag_types import parse_mount


def test_only_an_empty_source_gets_a_warning(capsys):
    for text in ("dst=/data", "src=data,dst=/data", "type=tmpfs,src=,dst=/data"):
        parse_mount(text)
    assert not capsys.readouterr().err
    parse_mount("src=,dst=/data")
    assert "anonymous volume" in capsys.readouterr().err
