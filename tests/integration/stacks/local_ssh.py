"""Scripts for `ssh` and `shoal` that keep an ssh:// connection on this computer."""

import sys

SSH = '#!/bin/sh\nwhile [ "$1" != -- ]; do shift; done\nshift 2\nexec sh -c "$*"\n'  # stays here
PROGRAM = f'#!/bin/sh\nexec {sys.executable} -m cli.main "$@"\n'
