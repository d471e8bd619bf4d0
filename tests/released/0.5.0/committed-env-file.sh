# A .env in git counts from every clone.
. "$(dirname "$0")/../helpers.sh"

mkdir first
cd first
app "env_file: .env" >compose.yaml
echo RELEASE=1 >.env
commit
deploy
git clone -q . ../second
cd ../second
echo RELEASE=2 >.env
commit
deploy
runs_with RELEASE 2
