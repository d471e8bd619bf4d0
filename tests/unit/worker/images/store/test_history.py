"""Tests an image's configuration after one more layer is added."""

import json

from worker.images.commit_change_flag import apply
from worker.images.store.history import CommitInfo, append_layer, parse_history

BASE = {
    "architecture": "amd64",
    "os": "linux",
    "config": {"Cmd": ["old"]},
    "container": "stale",
    "rootfs": {"type": "layers", "diff_ids": ["a", "b"]},
}


def test_a_committed_layer_adds_a_history_entry() -> None:
    note = CommitInfo(created="2024-01-01T00:00:00Z", created_by="sh", comment="why", author="who")
    made = json.loads(append_layer(json.dumps(BASE).encode(), {"Cmd": ["new"]}, "c", note))
    assert made["rootfs"]["diff_ids"] == ["a", "b", "c"]
    assert made["config"] == {"Cmd": ["new"]}
    assert (made["architecture"], made["author"]) == ("amd64", "who")
    assert len(made["history"]) == 3
    assert made["history"][2]["comment"] == "why"
    assert "container" not in made


def test_image_history_shows_layer_sizes_except_for_empty_entries() -> None:
    lines = [{"created_by": "one"}, {"created_by": "env", "empty_layer": True}, {"comment": "two"}]
    rows = parse_history(json.dumps(BASE | {"history": lines}).encode(), [10, 20])
    assert [row["size"] for row in rows] == [20, 0, 10]
    assert [row["size"] for row in parse_history(json.dumps(BASE).encode(), [10, 20])] == [20, 10]


def test_committed_env_changes_keep_the_order_of_variables() -> None:
    """A new variable is added at the end, and an existing one is replaced in its place.

    Settings of a container contain tuples instead of lists.
    """
    before = {"Env": ("PATH=/bin", "A=a", "B=b")}
    assert apply(["ENV A=1 C=2"], before)["Env"] == ["PATH=/bin", "A=1", "B=b", "C=2"]
    assert apply(["ENV C a b"])["Env"] == ["C=a b"]
    assert before == {"Env": ("PATH=/bin", "A=a", "B=b")}
