# shellcheck shell=bash
# Puts Go on the PATH for `app` and `check`, and keeps all that it makes under $CLIENTS_WORK.

work=${CLIENTS_WORK:?set CLIENTS_WORK to a directory for tools and builds}/go
mkdir -p "$work"
work=$(cd "$work" && pwd)
export GOPROXY=off GOTOOLCHAIN=local GOWORK=off GOFLAGS=-buildvcs=false CGO_ENABLED=${CGO_ENABLED:-0}
export GOCACHE=$work/cache GOPATH=$work/path STATICCHECK_CACHE=$work/staticcheck-cache

# from_conda PROGRAM PACKAGE VERSION [OPTION] puts a program of conda-forge on the PATH, or exits with 77.
from_conda() {
    local prefix=$work/$2-$3
    if ! (
        flock 9
        [ -x "$prefix/bin/$1" ] || micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "${@:4}" "$2=$3" >&2
    ) 9>"$prefix.lock"; then
        echo "$1 is missing, and micromamba cannot install it" >&2
        exit 77
    fi
    PATH=$prefix/bin:$PATH
}

# Go has the package `go/version` since 1.22, which is the oldest that the module supports.
go list go/version >/dev/null 2>&1 || from_conda go go-nocgo 1.26.3
