#!/usr/bin/env bash
# Installs the newest restic of conda-forge into the virtual environment, because Debian 12 has the oldest one that
# Shoal supports. It is not on the PATH; tests get it from tests/support/backups/restic_versions.py.
set -euo pipefail

target=$(cd "$(dirname "$0")/../../.." && pwd)/.venv/newest-restic
[ -d "$target" ] && exit 0
left_out="The tests with the newest restic are left out"
if ! command -v micromamba >/dev/null 2>&1; then
    echo "$left_out: it comes from conda-forge, and micromamba is not installed."
    exit 0
fi
echo "Installing the newest restic …"
directory=$(mktemp -d)
trap 'rm -rf "$directory" "$target.new"' EXIT
if ! timeout 300 micromamba create -y -q -p "$directory/made" --override-channels -c conda-forge \
    restic >"$directory/log" 2>&1; then
    echo "$left_out: cannot install it: $(tail -n 1 "$directory/log")"
    exit 0
fi
install -D -t "$target.new" "$directory/made/bin/restic"
mv "$target.new" "$target"
