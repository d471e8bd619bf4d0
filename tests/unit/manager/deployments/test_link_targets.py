"""Tests which file of a project a link names."""

import pytest

from manager.deployments.file_merge import _link_target


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("images", "public/images"),
        ("../storage/app", "storage/app"),
        ("../../storage", "../storage"),
        ("../../../storage", "../../storage"),
        ("/var/www", "/var/www"),
    ],
)
def test_a_link_that_leaves_the_project_names_none_of_its_files(link, target):
    assert _link_target("public/storage", link) == target
