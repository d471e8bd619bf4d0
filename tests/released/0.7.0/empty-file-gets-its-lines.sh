# A mounted file that git ignores begins empty, and a later deployment fills it.
. "$(dirname "$0")/../helpers.sh"

app "volumes: [./blocklist.txt:/blocklist.txt]" >compose.yaml
echo blocklist.txt >.gitignore
commit
touch blocklist.txt
deploy
echo spammer >blocklist.txt
deploy
serves /blocklist.txt spammer
