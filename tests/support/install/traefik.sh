#!/usr/bin/env bash
# Installs Traefik from conda-forge into the virtual environment, because Debian has no package. Without it,
# the tests that use Traefik as a proxy are skipped.
set -euo pipefail

program=$(dirname "$0")/../../../.venv/bin/traefik
command -v traefik >/dev/null 2>&1 || [ -x "$program" ] && exit 0
command -v micromamba >/dev/null 2>&1 || exit 0
echo "Installing traefik …"
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
if micromamba create -y -q -p "$directory/made" -c conda-forge traefik >"$directory/log" 2>&1; then
    install "$directory/made/bin/traefik" "$program"
else
    echo "Cannot install traefik: $(tail -n 1 "$directory/log")"
fi
