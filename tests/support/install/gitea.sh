#!/usr/bin/env bash
# Installs Gitea from conda-forge into the virtual environment, because Debian has no package. It needs only
# the C library and git, so none of its dependencies is installed.
set -euo pipefail

program=$(dirname "$0")/../../../.venv/bin/gitea
[ -x "$program" ] && exit 0
left_out="The test that deploys Gitea is left out"
if ! command -v micromamba >/dev/null 2>&1; then
    echo "$left_out: it comes from conda-forge, and micromamba is not installed."
    exit 0
fi
echo "Installing Gitea …"
directory=$(mktemp -d)
trap 'rm -rf "$directory" "$program.new"' EXIT
if ! timeout 300 micromamba create -y -q -p "$directory/made" --override-channels -c conda-forge \
    --no-deps 'gitea=1.25' >"$directory/log" 2>&1; then
    echo "$left_out: cannot install it: $(tail -n 1 "$directory/log")"
    exit 0
fi
install "$directory/made/bin/gitea" "$program.new"
mv "$program.new" "$program"
