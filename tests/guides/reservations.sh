# shellcheck shell=bash
tollkeeper serve --policy examples/policies/llm.toml >server.log 2>&1 &
curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:7442/readyz
