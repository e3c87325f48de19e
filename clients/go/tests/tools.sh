# shellcheck shell=bash
# Configures Go for `app` and `check`, so that it keeps all that it makes under $CLIENTS_WORK.

work=${CLIENTS_WORK:?set CLIENTS_WORK to a directory for tools and builds}/go
mkdir -p "$work"
work=$(cd "$work" && pwd)
export GOPROXY=off GOTOOLCHAIN=local GOWORK=off GOFLAGS=-buildvcs=false CGO_ENABLED=${CGO_ENABLED:-0}
export GOCACHE=$work/cache GOPATH=$work/path STATICCHECK_CACHE=$work/staticcheck-cache

if ! go list -f '{{context.ReleaseTags}}' errors 2>/dev/null | grep -qw 'go1\.27'; then
    echo "Go 1.27 or later is missing" >&2
    exit 77
fi
