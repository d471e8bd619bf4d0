"""The Chromium of the tests. A tab of its headless shell takes a third of the usual time."""

import shutil

import pytest

CHROMIUM = shutil.which("chromium-headless-shell")
FLAGS = ["--disable-background-networking", "--disable-gpu"]
needs_chromium = pytest.mark.skipif(
    CHROMIUM is None, reason="Debian's chromium-headless-shell is missing"
)
