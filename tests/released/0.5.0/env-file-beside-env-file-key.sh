# --env-file fills the compose file, and `env_file:` the container.
. "$(dirname "$0")/../helpers.sh"

app "env_file: .env" 'environment: {FILLED: "${LEVEL}"}' >compose.yaml
echo LEVEL=info >.env
echo LEVEL=debug >ci.env
deploy --env-file ci.env
runs_with FILLED debug
runs_with LEVEL info
