name: Tools for the checks
description: Installs what .ci/run and .ci/long cannot get by themselves. They install the rest, some of it with sudo.
runs:
  using: composite
  steps:
    - shell: bash
      run: rustup toolchain install 1.100 --profile default && rustup default 1.100
    - uses: actions/setup-python@v7
      with: {python-version-file: .python-version}
    - uses: actions/setup-node@v7
      with: {node-version: 26}
    - uses: actions/setup-go@v7
      with: {go-version: "1.27", cache: false}
    - uses: actions/setup-java@v6
      with: {distribution: temurin, java-version: 25}
    - name: Install Maven 3.10, which the runner's image may lack
      shell: bash
      run: |
        cd "$RUNNER_TEMP"
        mvn --batch-mode dependency:unpack -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory="$PWD"
        echo "$PWD/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
    # For the programs of conda-forge, such as Caddy, Traefik, Valkey and Helm.
    - uses: mamba-org/setup-micromamba@v3
      with: {init-shell: none}
    - name: Let the checks download packages and make namespaces
      shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install -y --no-install-recommends dpkg-dev iproute2
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        python -m pip install pyyaml
