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
    try:
        from cli.start import main

        main()
    except ModuleNotFoundError as error:
        if sys.platform != "win32":
            raise
        sys.exit(f"Error: Windows lacks {error.name}, which this command needs: run shoal in WSL")


def _need_linux(program: str) -> None:
    if sys.platform != "linux":
        sys.exit(f"{program} needs Linux. From here, `shoal node add` installs it on machines.")


def shoald() -> None:
    _need_linux("shoald")
    sys.path.insert(0, CODE)
    from node.main import main

    main()


def shoal_runtime() -> None:
    _need_linux("shoal-runtime")
    sys.path.insert(0, CODE)
    from worker.runtime.oci.cli import main

    main()
