name: Tools for the checks
description: Installs what .ci/run and .ci/long cannot get by themselves. They install the rest, some of it with sudo.
runs:
  using: composite
  steps:
    - shell: bash
      run: rustup toolchain install 1.100 --profile default && rustup default 1.100
    # For LiteLLM 1.108. The Python of the next step becomes the default.
    - uses: actions/setup-python@v6
      with: {python-version: "3.14"}
    - uses: actions/setup-python@v6
      with: {python-version-file: .python-version}
    - uses: actions/setup-node@v5
      with: {node-version: 26}
    - uses: actions/setup-go@v6
      with: {go-version: "1.27", cache: false}
    - uses: actions/setup-java@v5
      with: {distribution: temurin, java-version: 25}
    # For the programs of conda-forge, such as Caddy, Traefik, Valkey and Helm.
    - uses: mamba-org/setup-micromamba@v2
      with: {init-shell: none}
    - name: Let the checks download packages and make namespaces
      shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install -y --no-install-recommends dpkg-dev iproute2
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        python -m pip install pyyaml
