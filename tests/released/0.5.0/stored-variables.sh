# Only the first deployment needs .env. `env set` wins over it, until --overwrite-env.
. "$(dirname "$0")/../helpers.sh"

mkdir ann bob
app "env_file: .env" | tee ann/compose.yaml >bob/compose.yaml
printf 'PASSWORD=old\nLEVEL=info\n' >ann/.env
(cd ann && deploy)
(cd bob && deploy)
runs_with PASSWORD old
echo new | shoal stack env set "$STACK" PASSWORD
cd ann
deploy
runs_with PASSWORD new
prints new shoal stack env get "$STACK" PASSWORD
shoal stack env ls -q "$STACK" | grep -x LEVEL
deploy --overwrite-env
runs_with PASSWORD old
