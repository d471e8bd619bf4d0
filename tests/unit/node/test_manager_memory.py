"""A daemon that becomes a manager again does not keep the objects of its last one."""

import subprocess
import sys

from tests.support.paths import ROOT

# It needs a process of its own, because it freezes all objects.
TWO_MANAGERS = """
import weakref
from unittest import mock
from node import main

class Store:
    def __init__(self):
        self.cycle = self

def become_manager():
    store = Store()
    with mock.patch("manager.components.ManagerComponents", lambda **_: None):
        main._make_parts(None, store, None, None, None, None)
    return weakref.ref(store)

first = become_manager()
assert first() is not None
become_manager()
assert first() is None
"""


def test_the_store_of_an_earlier_manager_is_freed():
    subprocess.run([sys.executable, "-c", TWO_MANAGERS], cwd=ROOT, check=True)
