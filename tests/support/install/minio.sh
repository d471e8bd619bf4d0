#!/usr/bin/env bash
# Installs the S3 server MinIO from conda-forge into the virtual environment, because Debian has no package.
# Without it, the tests of backups to S3 are skipped.
set -euo pipefail

program=$(dirname "$0")/../../../.venv/bin/minio
command -v minio >/dev/null 2>&1 || [ -x "$program" ] && exit 0
command -v micromamba >/dev/null 2>&1 || exit 0
echo "Installing minio …"
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
if micromamba create -y -q -p "$directory/made" -c conda-forge minio-server >"$directory/log" 2>&1; then
    install "$directory/made/bin/minio" "$program"
else
    echo "Cannot install minio: $(tail -n 1 "$directory/log")"
fi
