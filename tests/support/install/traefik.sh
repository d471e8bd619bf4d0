#!/usr/bin/env bash
# Installs Traefik from conda-forge into the virtual environment, because Debian has no package.
set -euo pipefail
source "$(dirname "$0")/common.sh"

command -v traefik >/dev/null 2>&1 || [ -x "$venv/bin/traefik" ] && exit 0
install_program traefik==3.7.1 "$venv/bin/traefik"
