#!/usr/bin/env bash
# Installs a new restic from conda-forge into the virtual environment, because Debian 12 has the oldest one that
# Shoal supports. It is not on the PATH; tests get it from tests/support/backups/restic_versions.py.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ -x "$venv/newest-restic/restic" ] || install_program restic==0.18.1 "$venv/newest-restic/restic"
