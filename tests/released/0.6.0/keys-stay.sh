# Another checkout's development key does not replace the deployed one, and a missing key stays.
. "$(dirname "$0")/../helpers.sh"

mkdir ann
cd ann
app "volumes: [./tls.key:/tls.key:ro]" >compose.yaml
commit
echo production >tls.key
chmod 600 tls.key
deploy
prints 600 inside app 'stat -c %a /tls.key'

git clone -q . ../bob
cd ../bob
deploy
serves /tls.key production
echo development >tls.key
exits 1 deploy
deploy --keep-files
serves /tls.key production
