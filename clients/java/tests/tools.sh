# shellcheck shell=bash
# Runs Maven for `app` and `check`. Maven works on a copy of the sources, and has its own local
# repository, so that everything it writes stays under $CLIENTS_WORK.

sources=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=${CLIENTS_WORK:?set CLIENTS_WORK to a directory for tools and builds}/java
mkdir -p "$work"
work=$(cd "$work" && pwd)

if ! command -v mvn >/dev/null || ! javac --release 25 --version &>/dev/null ||
    ! { echo 3.10 && mvn --batch-mode --quiet --version; } | sort --version-sort --check=quiet; then
    echo "JDK 25 or later, or Maven 3.10 or later, is missing" >&2
    exit 77
fi

# The options that select the Spring Boot of the test projects.
boot=()
# shellcheck disable=SC2034 # The scripts that source this file use it.
[[ ${SPRING_BOOT:-4} == 4 ]] || boot=(--activate-profiles "spring-boot-$SPRING_BOOT")

# maven ARGUMENT...: runs Maven, and exits with 77 if a download fails.
maven() {
    MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC ${MAVEN_OPTS:-}" \
        mvn --batch-mode --no-transfer-progress --ignore-transitive-repositories -Dmaven.repo.local="$work/repository" \
        -Daether.dependencyCollector.impl=bf -Dmaven.compiler.failOnWarning=true "$@" 2>&1 |
        tee "$work/maven.log" && return
    if grep -q 'Could not transfer artifact' "$work/maven.log"; then
        echo "Maven cannot download a plugin or a dependency" >&2
        exit 77
    fi
    return 1
}

# Prints the hashes of the modules' sources.
fingerprint() {
    (cd "$sources" && find . \( -name target -o -name tests \) -prune -o -type f ! -name '*.md' -print0 | sort -z | xargs -0 sha256sum)
}

# install_modules ARGUMENT...: builds a fresh copy of the sources, and installs the modules.
install_modules() {
    rm -rf "$work/sources" "$work/installed" "$work/repository/example"
    mkdir "$work/sources"
    tar -C "$sources" --exclude=target -c . | tar -C "$work/sources" -x
    maven -f "$work/sources" -Dtollkeeper.vectors="$sources/../../protocol/vectors" "$@" install
    fingerprint >"$work/installed"
}
