# A database of a local run stops the first deployment, and `volume` starts without it.
. "$(dirname "$0")/../helpers.sh"

mkdir pgdata
echo 17 >pgdata/PG_VERSION
app "volumes: [./pgdata:/pgdata]" >compose.yaml
exits 1 deploy
echo "x-shoal: {paths: {./pgdata: volume}}" >>compose.yaml
deploy
lacks /pgdata/PG_VERSION
