#!/usr/bin/env bash
# Builds the console's page into cli/console/page. `make console` runs it.
set -euo pipefail
cd "$(dirname "$0")"

if ! command -v npm >/dev/null; then
    echo "npm is missing, which builds the console: install Node.js 26" >&2
    exit 1
fi
npm ci --ignore-scripts --no-audit --no-fund --loglevel error
npm run --silent build
echo "The console is built. Open it with: shoal console"
