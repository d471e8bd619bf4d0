"""Compares the manual's page on stateful services with the table of known databases."""

import re

from common.volumes import database_table
from tests.support.paths import ROOT


def test_the_manual_lists_each_name_of_the_table():
    page = (ROOT / "docs/reference/stateful-services.md").read_text()
    names = {n for row in database_table.DATABASES for n in f"{row.programs} {row.images}".split()}
    assert names - set(re.findall(r"`([^`]+)`", page)) == set()
