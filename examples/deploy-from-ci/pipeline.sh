#!/bin/sh
# Usage: pipeline.sh preview NUMBER | close NUMBER | staging | promote STACK [DEPLOYMENT]
# It needs the variables of deploy.sh, and PREVIEW_DOMAIN for a preview.
# The step staging prints the number of its deployment, which the step promote takes.
set -eu

deploy=$(dirname "$0")/deploy.sh

case ${1-} in
preview | close)
    case ${2-} in
    '' | *[!0-9]*)
        echo "give the number of the pull request" >&2
        exit 2
        ;;
    esac
    ;;
esac

case ${1-} in
preview)
    BACKUP=off APP_HOST=pr-$2.${PREVIEW_DOMAIN:?set it to a domain such as preview.example.com} \
        "$deploy" "pr-$2" --env-from staging --expires 7d
    ;;
close) "$deploy" --remove "pr-$2" ;;
staging) "$deploy" staging --rollback-on-failure --format '{{.Deployment.Number}}' ;;
promote) "$deploy" "${2:?name the stack}" --images-from "staging${3+@$3}" --rollback-on-failure ;;
*)
    echo "usage: $0 preview NUMBER | close NUMBER | staging | promote STACK [DEPLOYMENT]" >&2
    exit 2
    ;;
esac
