#!/usr/bin/env bash
# Makes the virtual environment .venv/NAME anew: `versions.sh NAME PYTHON`.
#   oldest   the lowest version of each dependency that pyproject.toml allows
#   newest   the newest ones
#   debian   the pinned ones, as in the Debian package
set -euo pipefail
cd "$(dirname "$0")/../../.."

venv=.venv/$1 python=$2 pins=()
rm -rf "$venv"
if [ "$1" = debian ]; then
    pins=(--constraint package/constraints-dev.txt)
elif [ "$1" = oldest ]; then
    mapfile -t pins < <("$python" -c '
import tomllib
for line in tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"]:
    assert ">=" in line, f"{line} has no lowest version"
    print(line.replace(">=", "==", 1))')
    wait $!
fi
"$python" -m venv "$venv"
"$venv/bin/pip" install -qq --disable-pip-version-check --editable '.[dev]' "${pins[@]}"
"$venv/bin/python" --version
