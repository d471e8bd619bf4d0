# Both restores take --machine-is-off: they fail for the missing backup, not with the 2 of an unknown flag.
. "$(dirname "$0")/../helpers.sh"

exits 1 shoal backup restore --to m2 --machine-is-off "$STACK"
exits 1 shoal volume restore --to m2 --machine-is-off "$STACK"
