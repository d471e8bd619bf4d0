#!/usr/bin/env bash
# Installs the newest docker command, Compose and buildx of conda-forge into the virtual environment, because
# Debian's are years old. They are not on the PATH; tests find them with tests/support/lab/docker_cli.py.
# micromamba keeps its downloads, so another clone gets them in seconds.
set -euo pipefail

target=$(cd "$(dirname "$0")/../../.." && pwd)/.venv/newest-docker
[ -d "$target" ] && exit 0
left_out="The tests with the newest docker command are left out"
if ! command -v micromamba >/dev/null 2>&1; then
    echo "$left_out: it comes from conda-forge, and micromamba is not installed."
    exit 0
fi
echo "Installing the newest docker command, Compose and buildx …"
directory=$(mktemp -d)
trap 'rm -rf "$directory" "$target.new"' EXIT
if ! timeout 300 micromamba create -y -q -p "$directory/made" --override-channels -c conda-forge \
    docker-cli docker-compose docker-buildx >"$directory/log" 2>&1; then
    echo "$left_out: cannot install it: $(tail -n 1 "$directory/log")"
    exit 0
fi
install -D -t "$target.new" "$directory/made/bin/docker"
install -D -t "$target.new/cli-plugins" "$directory"/made/bin/docker-{compose,buildx}
mv "$target.new" "$target"
