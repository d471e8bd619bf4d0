# A colleague's development .env does not reach production without a yes.
. "$(dirname "$0")/../helpers.sh"

mkdir ann
cd ann
app "env_file: .env" >compose.yaml
echo .env >.gitignore
commit
echo KEY=production >.env
deploy
add_role bob deploy

git clone -q . ../bob
cd ../bob
echo KEY=development >.env
exits 1 deploy
exits 1 as bob deploy
deploy --keep-env
runs_with KEY production
deploy --accept-losses
runs_with KEY development
