# A template in a value of `env set` is filled.
. "$(dirname "$0")/../helpers.sh"

app "env_file: .env" >compose.yaml
echo SLOT=none >.env
deploy
shoal stack env set "$STACK" 'SLOT={{.Task.Slot}}'
runs_with SLOT 1
