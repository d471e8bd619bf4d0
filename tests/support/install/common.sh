# shellcheck shell=bash
# What the scripts beside this one share. Use it with `source`.

venv=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)/.venv

# Ends the script. That is an error only under .ci/run: elsewhere, the tests of the program are skipped.
give_up() { # PROGRAM REASON
    if [ -n "${SHOAL_TEST_CI:-}" ]; then
        echo "Cannot install $1, which CI needs: $2" >&2
        exit 1
    fi
    echo "Cannot install $1, so its tests are left out: $2"
    exit 0
}

# Makes DIRECTORY with packages of conda-forge, or gives up. The first of ARGUMENTS is a package.
from_conda_forge() { # DIRECTORY ARGUMENTS...
    local directory=$1 said
    shift
    command -v micromamba >/dev/null 2>&1 || give_up "$1" "micromamba is not installed"
    echo "Installing $1 …"
    if ! said=$(timeout 600 micromamba create -y -q -p "$directory" --override-channels -c conda-forge "$@" 2>&1); then
        rm -rf "$directory"
        give_up "$1" "$(tail -n 5 <<<"$said")"
    fi
}

# Installs a program that needs no libraries of conda-forge as TARGET, which appears only when it is complete.
install_program() { # PACKAGE==VERSION TARGET
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    from_conda_forge "$scratch/made" "$1" --no-deps
    install -D "$scratch/made/bin/${2##*/}" "$2.new"
    mv "$2.new" "$2"
}
