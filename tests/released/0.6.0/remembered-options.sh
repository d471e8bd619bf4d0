# An option that is left out has the value of the last deployment, until it is reset.
. "$(dirname "$0")/../helpers.sh"

{
    app
    idle debug "profiles: [debug]"
} >compose.yaml
echo 'services: {app: {environment: {SITE: "${SITE}"}}}' >site.yaml
echo SITE=one >site.env
deploy -f compose.yaml -f site.yaml --env-file site.env --profile debug
echo SITE=two >site.env
deploy
runs_with SITE two
prints 2 services
deploy --profile '' --no-prune --no-build
deploy
prints 2 services
deploy --prune
prints 1 services
deploy -f compose.yaml --accept-losses
runs_with SITE ""
