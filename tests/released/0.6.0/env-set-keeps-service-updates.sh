# `env set` changes only what the variable is part of.
. "$(dirname "$0")/../helpers.sh"

app "env_file: .env" >compose.yaml
echo LEVEL=info >.env
deploy
shoal service update --env-add BY_HAND=yes "${STACK}_app"
shoal stack env set "$STACK" LEVEL=debug
runs_with LEVEL debug
runs_with BY_HAND yes
