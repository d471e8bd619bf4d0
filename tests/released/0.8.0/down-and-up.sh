# After `down`, a stack with a volume goes on with its values and its history. `down --volumes` starts anew.
. "$(dirname "$0")/../helpers.sh"

{
    app 'environment: {PASSWORD: "${PASSWORD}"}' "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
echo PASSWORD=first >.env
up() { shoal stack up --resolve-image never --wait --remove-orphans "$STACK"; }
last_number() { shoal stack history --format json "$STACK" | json 'it["Number"]'; }
up
inside app 'echo row >/data/table'
shoal stack env set "$STACK" PASSWORD=second
exits 1 shoal stack down "$STACK" app
prints 1 services

shoal stack down "$STACK"
up
runs_with PASSWORD second
serves /data/table row
prints 3 last_number

shoal stack down --volumes "$STACK"
up
runs_with PASSWORD first
lacks /data/table
prints 1 last_number
