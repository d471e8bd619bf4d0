"""Keeps the programs of an editable installation from before release 0.3.0 working.

Their scripts import this module, and cannot find the package `shoal`. Wheels do not contain it.
"""

import os
import sys

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from shoal import shoal, shoal_runtime, shoald

__all__ = ["shoal", "shoal_runtime", "shoald"]
