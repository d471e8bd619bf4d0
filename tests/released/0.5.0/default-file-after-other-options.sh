# A plain deployment reads compose.yaml, also after standard input, and after CI has named that file.
. "$(dirname "$0")/../helpers.sh"

add_role ci deploy
app "environment: {FROM: input}" | deploy -f -
runs_with FROM input
app "environment: {FROM: file}" >compose.yaml
deploy
runs_with FROM file
app "environment: {FROM: ci}" >compose.yaml
as ci deploy -f compose.yaml
app "environment: {FROM: admin}" >compose.yaml
deploy
runs_with FROM admin
