# `rollback --to` needs no confirmation, also past `env set`.
. "$(dirname "$0")/../helpers.sh"

app "env_file: .env" >compose.yaml
echo LEVEL=info >.env
deploy
shoal stack env set "$STACK" LEVEL=debug
runs_with LEVEL debug
shoal stack rollback --to 1 "$STACK"
runs_with LEVEL info
