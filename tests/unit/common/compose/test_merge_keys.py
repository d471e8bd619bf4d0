"""Tests what the reader of compose files says about YAML's merge key, `<<`."""

from common.compose.document import read
from common.compose.problems import Problems

ANCHORS = "x-a: &a {ports: [1]}\nx-b: &b {ports: [2]}\n"


def test_a_second_merge_key_gets_one_note_with_both_lines() -> None:
    problems = Problems()
    [tree] = read(ANCHORS + "web: &web\n  <<: *a\n  <<: *b\ncopy: *web", "f", problems)
    [note] = problems.notes
    assert note.startswith("web: has << on lines 4 and 5 of f")
    assert tree["web"] == {"ports": ["1"]}
