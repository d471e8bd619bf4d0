# A plain rollback asks before it undoes `env set`. With --keep-env, the new key stays.
. "$(dirname "$0")/../helpers.sh"

echo KEY=old >.env
for release in 1 2; do
    app "env_file: .env" "environment: {RELEASE: '$release'}" >compose.yaml
    deploy
done
shoal stack env set "$STACK" KEY=rotated
exits 1 shoal stack rollback "$STACK"
runs_with KEY rotated
shoal stack rollback --keep-env "$STACK"
runs_with RELEASE 1
runs_with KEY rotated
shoal stack env set "$STACK" KEY=mistake
shoal stack rollback --accept-losses "$STACK"
runs_with KEY rotated
