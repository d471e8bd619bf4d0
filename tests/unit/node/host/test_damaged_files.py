"""Checks that `info` names damaged files that were renamed, until a user moves them away."""

from common.disk import state_files
from node.host import damaged_files


def make_damaged_file(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("{")
    return state_files.quarantine(path, "no JSON", "Look at it.")


def test_info_names_each_damaged_file_of_the_daemon(tmp_path):
    places = ["volumes/data/volume.json", "images/index.json", "swarm/state.json", "agent/x.db"]
    places.append("swarm/raft/timeline")
    aside = [make_damaged_file(tmp_path / place) for place in places]
    lines = damaged_files.corruption_warnings(tmp_path)
    assert len(lines) == len(aside)
    assert all(any(str(path) in line for line in lines) for path in aside)
    for path in aside:
        path.unlink()
    assert damaged_files.corruption_warnings(tmp_path) == []


def test_damaged_files_in_volumes_and_containers_are_ignored(tmp_path):
    for place in ("volumes/data/_data/report", "containers/a/upper/report"):
        make_damaged_file(tmp_path / place)
    assert damaged_files.corruption_warnings(tmp_path) == []


def test_info_names_at_most_ten_damaged_files(tmp_path):
    for number in range(13):
        make_damaged_file(tmp_path / f"images/steps/{number}")
    lines = damaged_files.corruption_warnings(tmp_path)
    assert len(lines) == 11
    assert lines[-1].startswith("3 more")
