#!/usr/bin/env bash
# Makes the virtual environment .venv/oldest or .venv/newest anew: `versions.sh oldest PYTHON`.
#   oldest   the lowest version of each dependency that pyproject.toml allows, with PYTHON
#   newest   the newest dependencies, with the newest Python of conda-forge
set -euo pipefail
cd "$(dirname "$0")/../../.."

venv=.venv/$1 python=$2 pins=()
rm -rf "$venv" "$venv-python"
if [ "$1" = newest ]; then
    command -v micromamba >/dev/null || { echo "The newest Python comes from conda-forge: install micromamba" >&2; exit 1; }
    micromamba create -y -q -p "$PWD/$venv-python" -c conda-forge python
    python=$venv-python/bin/python
else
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
