# A read-only file that a script generates beside the committed ones changes with each release.
. "$(dirname "$0")/../helpers.sh"

app "volumes: [./app.conf:/app.conf:ro]" >compose.yaml
commit
for release in 1 2; do
    echo "$release" >app.conf
    deploy
    serves /app.conf "$release"
done
