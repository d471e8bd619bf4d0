"""Makes `python -m lab` work where pip has installed Shoal, whose lab is in `shoal/_lib`.

This is a module, not a package: if another project installs a package `lab`, Python prefers that
package, and no file is overwritten.
"""

import importlib
import runpy
import sys

from shoal import CODE

sys.path.insert(0, CODE)
if __name__ == "__main__":
    runpy.run_module("lab", run_name="__main__", alter_sys=True)
else:  # as for `python -m lab.load`: the real package replaces this module
    del sys.modules["lab"]
    importlib.import_module("lab")
