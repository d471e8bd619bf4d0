"""Tests the requests of commands for images."""

import pytest

from tests.unit.cli.test_container_commands import invoke


@pytest.mark.parametrize("words", ["pull web:", "pull web@", "push web:", "tag new web:"])
def test_an_empty_tag_means_neither_latest_nor_all_tags(words: str) -> None:
    assert "invalid reference format" in str(invoke(*words.split()).exception)
