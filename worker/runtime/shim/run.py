"""Starts the shim process; `startup.py` describes the arguments.

The shim starts containers and outlives the daemon. This is a separate, small file because Python
always compiles the file that it executes. With a larger file, the shim and each child that it
forks would need 1 MB more memory.
"""

import sys

# With the option -I, Python searches only its own directories for modules. So add Shoal's
# directory.
sys.path.insert(0, __file__.rsplit("/", 4)[0])

from worker.runtime.shim.startup import main

sys.exit(main())
