# `cp` writes into a file of a volume, and refuses a read-only one.
. "$(dirname "$0")/../helpers.sh"

touch app.db
echo fixed >fixed.conf
app "volumes: [./app.db:/app.db, ./fixed.conf:/fixed.conf:ro]" >compose.yaml
deploy --path ./app.db=volume
echo copied >new
shoal stack cp "$STACK" new app:/app.db
exits 1 shoal stack cp "$STACK" new app:/fixed.conf
shoal stack restart "$STACK"
serves /app.db copied
serves /fixed.conf fixed
