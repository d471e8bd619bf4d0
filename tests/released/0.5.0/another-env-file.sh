# The env file that is named wins over the one of the last deployment.
. "$(dirname "$0")/../helpers.sh"

app 'environment: {RELEASE: "${RELEASE}"}' >compose.yaml
echo RELEASE=1 >1.env
echo RELEASE=2 >2.env
deploy --env-file 1.env
deploy --env-file 2.env
runs_with RELEASE 2
