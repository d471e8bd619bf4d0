#!/bin/sh
# Deploys $FILE from the newest commit of $BRANCH in $REPOSITORY as $STACK, once for each commit.
set -eu

cd "$(mktemp -d)"
git clone --quiet --depth 1 --branch "$BRANCH" -- "$REPOSITORY" .
source="$FILE at $(git rev-parse HEAD) as $STACK"

case $(cat /state/last 2>/dev/null) in
"deployed $source")
    echo "$source is deployed already"
    exit 0
    ;;
"tried $source")
    # Another try would stop working tasks again, or continue a paused update.
    echo "$source has failed before; push another commit" >&2
    exit 1
    ;;
esac

# An error up to here has changed nothing, so the next run tries again.
shoal stack plan --resolve-image require -f "$FILE" "$STACK"
echo "tried $source" >/state/last
shoal stack deploy --resolve-image require -f "$FILE" "$STACK"
echo "deployed $source" >/state/last
