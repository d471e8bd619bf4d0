"""Starts the programs that pip installs: `shoal`, `shoald` and `shoal-runtime`.

A wheel keeps Shoal's packages in the private directory `shoal/_lib`, because other projects also
have packages named `common` or `cli`. In a checkout, they are beside this package. The programs
search that directory first. Shoal is no library: `import shoal.manager` does not exist.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))
CODE = f"{_HERE}/_lib" if os.path.isdir(f"{_HERE}/_lib") else os.path.dirname(_HERE)


def shoal() -> None:
    sys.path.insert(0, CODE)
    from cli.start import main

    main()


def shoald() -> None:
    sys.path.insert(0, CODE)
    from node.main import main

    main()


def shoal_runtime() -> None:
    sys.path.insert(0, CODE)
    from worker.runtime.oci.cli import main

    main()
