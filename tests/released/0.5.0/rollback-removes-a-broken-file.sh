# An automatic rollback removes the file that the release has added, so the site is back.
. "$(dirname "$0")/../helpers.sh"

mkdir conf.d
echo good >conf.d/site
MONITOR=3s app "volumes: [./conf.d:/conf.d]" >compose.yaml
deploy
echo bad >conf.d/broken
exits 1 deploy --rollback-on-failure
serves /conf.d/site good
lacks /conf.d/broken
