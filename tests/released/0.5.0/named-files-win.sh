# `-f compose.yaml` alone ends what a second file has changed and added.
. "$(dirname "$0")/../helpers.sh"

app "environment: {MODE: normal}" >compose.yaml
{
    echo "services:"
    echo "  app: {environment: {MODE: maintenance}}"
    idle banner
} >maintenance.yaml
deploy -f compose.yaml -f maintenance.yaml
runs_with MODE maintenance
deploy -f compose.yaml
runs_with MODE normal
prints 1 services
