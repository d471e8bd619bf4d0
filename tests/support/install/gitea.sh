#!/usr/bin/env bash
# Installs Gitea from conda-forge into the virtual environment, because Debian has no package.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ -x "$venv/bin/gitea" ] || install_program gitea==1.25.5 "$venv/bin/gitea"
