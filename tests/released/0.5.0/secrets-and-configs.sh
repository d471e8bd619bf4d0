# Secrets and configs reach the service, and a rotated secret replaces the old one.
. "$(dirname "$0")/../helpers.sh"

printf first | shoal secret create "$STACK-key" -
echo table >schema.sql
{
    app "secrets: [key]" "configs: [{source: schema, target: /schema.sql}]"
    echo "secrets: {key: {external: true, name: $STACK-key}}"
    echo "configs: {schema: {file: ./schema.sql}}"
} >compose.yaml
deploy
serves /run/secrets/key first
serves /schema.sql table
printf second >new.txt
shoal secret update "$STACK-key" ./new.txt
serves /run/secrets/key second
